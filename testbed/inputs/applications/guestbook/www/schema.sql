SET client_min_messages = warning;
CREATE TABLE IF NOT EXISTS entries (id serial PRIMARY KEY, text text NOT NULL, token text UNIQUE);

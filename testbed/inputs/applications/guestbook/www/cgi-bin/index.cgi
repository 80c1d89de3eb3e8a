#!/bin/sh
# The guestbook's only page. A POST adds an entry.
set -u
FORM_BYTES_MAX=4096

# Runs the SQL on standard input.
sql() {
    psql --quiet --tuples-only --no-align --set ON_ERROR_STOP=1 "$@" --file /www/schema.sql --file -
}

escape() {
    sed 's/&/\&amp;/g; s/</\&lt;/g; s/>/\&gt;/g'
}

# page STATUS HTML: sends the response, and exits.
page() {
    title=$(printf %s "$TITLE" | escape)
    printf 'Status: %s\r\nContent-Type: text/html; charset=utf-8\r\nCache-Control: no-store\r\n\r\n' "$1"
    cat <<END
<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width">
<title>$title</title>
<link rel="stylesheet" href="/style.css">
<link rel="icon" href="data:,">
<h1>$title</h1>
$2
<footer>Served by the container at $(hostname -i). Reload to reach another one.</footer>
END
    exit
}

unavailable() {
    page '503 Service Unavailable' '<p>The database does not answer. It stays on the machine that has its data, and
        returns with that machine. <code>corebox status</code> says more.'
}

if [ "$REQUEST_METHOD" = POST ]; then
    [ "${CONTENT_LENGTH:=0}" -le $FORM_BYTES_MAX ] || page '413 Content Too Large' '<p>This entry is too long.'
    field=$(head -c "$CONTENT_LENGTH" | tr '&' '\n' | sed -n 's/^text=//p')
    text=$(httpd -d "$field" | tr '\r\n\t' '   ' | sed 's/^ *//; s/ *$//')
    [ -n "$text" ] || page '400 Bad Request' '<p>This entry is empty.'

    # psql quotes the values. A form that is sent twice, as by a double click, has the same token.
    echo "INSERT INTO entries (text, token) VALUES (:'text', nullif(:'token', '')) ON CONFLICT DO NOTHING" |
        sql --set "text=$text" --set "token=${QUERY_STRING:-}" || unavailable
    printf 'Status: 303 See Other\r\nLocation: /\r\n\r\n'
    exit
fi

entries=$(echo 'SELECT text FROM entries ORDER BY id DESC LIMIT 100' | sql) || unavailable
page '200 OK' '<form method="post" action="/cgi-bin/index.cgi?'"$(cat /proc/sys/kernel/random/uuid)"'">
<input name="text" aria-label="Entry" placeholder="Write something into PostgreSQL" maxlength="200" pattern=".*\S.*" required autofocus>
<button>Save</button>
</form>'"
<ul>$(printf %s "$entries" | escape | sed 's/^/<li>/')</ul>"

FROM coreos/example
COPY bulk /bulk
COPY start page /www/
ENTRYPOINT ["sh", "/www/start"]

# Writes the only token of the registry at port 5002, which a web server hands out, and the certificate of its signer.
set -eu
encode() { basenc --base64url -w0 | tr -d =; }
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=lab -days 2 -keyout token.key -out token.pem 2> /dev/null
header=$(printf '{"typ":"JWT","alg":"RS256","x5c":["%s"]}' "$(openssl x509 -in token.pem -outform der | base64 -w0)" | encode)
access='[{"type":"repository","name":"lib/box","actions":["pull"]}]'
claims=$(printf '{"iss":"lab","aud":"lab","exp":%s,"access":%s}' $(($(date +%s) + 86400)) "$access" | encode)
mkdir -p data
printf '{"token":"%s"}' "$header.$claims.$(printf %s "$header.$claims" | openssl dgst -sha256 -sign token.key | encode)" > data/token

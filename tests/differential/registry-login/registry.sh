#!/bin/sh
# Answers one request as an empty registry that demands a login, and notes the login.
# Docker tries TLS first, where no line would end.
status='401 Unauthorized'
case $(dd bs=1 count=1 2>/dev/null) in
  G | H)
    while read -r name _ value && [ ${#name} -gt 1 ]; do
      [ "$name" = Authorization: ] || continue
      note login "$(echo "$value" | base64 -d)" >/dev/null
      status='404 Not Found'
    done
    ;;
esac
printf 'HTTP/1.0 %s\r\nWWW-Authenticate: Basic realm="test"\r\nContent-Length: 0\r\n\r\n' "$status"

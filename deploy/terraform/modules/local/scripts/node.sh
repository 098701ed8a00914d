#!/usr/bin/env bash
# Starts one node of the local mesh, lets it leave, or removes all that is left. The resource's input is in the environment, as NODE_….
set -euo pipefail

say() { printf '%s: %s\n' "${NODE_NAME-mesh}" "$*" >&2; }
die() { say "$*"; exit 1; }

pid_file="${NODE_DIR-}.pid"
log_file="${NODE_DIR-}.log"

running() { [ -s "$pid_file" ] && kill -0 "$(cat "$pid_file")" 2>/dev/null; }

# certificate makes a self-signed certificate for localhost if none was given.
certificate() {
  if [ -n "$NODE_CERT_FILE" ]; then return; fi
  NODE_CERT_FILE="$NODE_DIR.tls.crt" NODE_KEY_PEM="$NODE_DIR.tls.key"
  if [ -s "$NODE_CERT_FILE" ]; then return; fi
  command -v openssl >/dev/null || die "openssl is not installed: install it, or set var.certificate"
  (umask 077 && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj "/CN=iapmesh local" \
    -addext "subjectAltName=DNS:localhost,DNS:echo.localhost,DNS:auth.localhost,IP:127.0.0.1" \
    -keyout "$NODE_KEY_PEM" -out "$NODE_CERT_FILE" 2>/dev/null)
}

# ready asks the ops listener, using only the shell.
ready() {
  local line
  exec 3<>"/dev/tcp/${NODE_OPS%:*}/${NODE_OPS#*:}" || return 1
  printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3
  IFS= read -r line <&3 || true
  exec 3<&- 3>&-
  case "$line" in *" 200 "*) return 0 ;; esac
  return 1
}

start() {
  if running; then say "already running"; return; fi
  certificate
  local args=(--name "$NODE_NAME" --region "$NODE_REGION" --roles control,proxy,aggregator --data-dir "$NODE_DIR"
    --listen-mesh "$NODE_MESH" --listen-gossip "$NODE_GOSSIP" --listen-proxy "$NODE_PROXY" --listen-ops "$NODE_OPS"
    --tls-cert "$NODE_CERT_FILE" --tls-key "$NODE_KEY_PEM")
  # Whichever node comes first creates the mesh, and the others join it.
  exec 9<"$NODE_DATA_DIR"
  flock 9
  if [ ! -e "$NODE_PROFILE" ]; then
    "$NODE_BINARY" init "${args[@]}" --trust-domain "$NODE_DOMAIN" --bootstrap-key-file "$NODE_KEY_FILE" \
      --bootstrap-grants control,proxy,aggregator --profile-out "$NODE_PROFILE" >&2
  fi
  exec 9<&-
  if [ -n "${NODE_JOIN-}" ]; then args+=(--join "$NODE_JOIN" --join-key-file "$NODE_KEY_FILE"); fi
  # There is no load balancer to wait for, but with 0s the node would close keep-alive connections
  # between two requests, and clients would lose the second request.
  args+=(--stop-delay 1s)
  # The node must not inherit any of Terraform's file descriptors, or apply would wait until the node ends.
  setsid "$NODE_BINARY" run "${args[@]}" </dev/null >>"$log_file" 2>&1 &
  echo $! >"$pid_file"
  for _ in $(seq 1 900); do
    running || { tail -n 5 "$log_file" >&2; die "the node ended: see $log_file"; }
    if ready 2>/dev/null; then say "ready"; return; fi
    sleep 0.1
  done
  tail -n 5 "$log_file" >&2
  die "not ready after 90 s: see $log_file"
}

# stop lets the node finish its requests, which can take the stop delay plus 20 seconds.
stop() {
  if running; then
    local pid
    pid=$(cat "$pid_file")
    kill "$pid"
    for _ in $(seq 1 210); do
      kill -0 "$pid" 2>/dev/null || break
      sleep 0.1
    done
    kill -9 "$pid" 2>/dev/null && say "killed, because it did not end within 21 s"
  fi
  rm -f "$pid_file"
}

leave() {
  if [ -e "$NODE_DATA_DIR/.mesh" ]; then
    "$NODE_BINARY" --profile "$NODE_PROFILE" admin renew >&2 # the profile then names the nodes that stay, too
    stop
    if ! "$NODE_BINARY" leave --data-dir "$NODE_DIR" --timeout 30s >&2; then
      start
      die "it could not leave the mesh, so it runs again: replace one node at a time, and wait until 3 control nodes vote"
    fi
  fi
  stop
  rm -rf "$NODE_DIR" "$NODE_DIR".{pid,log,tls.crt,tls.key}
}

remove() {
  for pid_file in "$NODE_DATA_DIR"/*.pid; do stop; done
  rm -rf "${NODE_DATA_DIR:?}"
}

case "${1:-}" in
start | leave | remove) "$1" ;;
*) die "usage: node.sh start|leave|remove" ;;
esac

#!/usr/bin/env bash
# Runs a local MinIO server for tests and for trying the cloud tier.
#   scripts/minio.sh start [FOLDER] [PORT]  start on loopback; print settings as NAME=value
#   scripts/minio.sh status [FOLDER]        print the settings; exit 3 if not running
#   scripts/minio.sh stop [FOLDER]          stop the server, keeping FOLDER/data
#   scripts/minio.sh find                   print the executable's path
#   scripts/minio.sh build                  like find, but install MinIO if needed
# FOLDER (build/minio) holds one server's data, log and PID. PORT defaults to a free port. The
# search order is $MINIO_BIN, PATH, the cache, micromamba (seconds), then `go install` (about four
# minutes on two cores). Exits with 77 if MinIO is unavailable.
set -euo pipefail
started_in=$PWD
. "$(dirname "$0")/lib.sh"

PIN=v0.0.0-20260212201848-7aac2a2c5b7c # final upstream revision
CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/sprawl/minio-$PIN
RELEASE=2025.01.20.14.49.07 # conda-forge's last
INSTALLED=${CACHE%/*}/minio-$RELEASE
READY_S=60 # it takes half a second on an idle machine

lacking() {
  printf 'no MinIO server: %s\n' "$1" >&2
  exit 77
}

find_program() {
  if [ -n "${MINIO_BIN:-}" ]; then
    [ -x "$MINIO_BIN" ] || lacking "MINIO_BIN=$MINIO_BIN is not executable"
    echo "$MINIO_BIN"
  elif command -v minio; then
    :
  elif [ -x "$CACHE" ]; then
    echo "$CACHE"
  elif [ -x "$INSTALLED/bin/minio" ]; then
    echo "$INSTALLED/bin/minio"
  else
    return 1
  fi
}

install_program() { # prints nothing; fails if micromamba cannot install MinIO
  command -v micromamba >/dev/null || return 1
  mkdir -p "${CACHE%/*}"
  micromamba create --yes --prefix "$INSTALLED" --channel conda-forge "minio-server=$RELEASE" >"$INSTALLED.log" 2>&1 && return
  say "micromamba did not install MinIO, see $INSTALLED.log"
  return 1
}

build_program() { # prints nothing; afterwards CACHE is the program
  local folder log
  command -v go >/dev/null ||
    lacking "set MINIO_BIN, put minio on PATH, or install micromamba, or install Go (https://go.dev/dl)"
  mkdir -p "${CACHE%/*}"
  if command -v flock >/dev/null; then # one build at a time; waiting callers reuse it
    exec 9>"$CACHE.lock"
    flock 9
    [ ! -x "$CACHE" ] || return 0
  fi
  say "building MinIO once, about four minutes"
  folder=$(mktemp -d "$CACHE.XXXXXX")
  log=$CACHE.log
  if ! GOBIN=$folder GOFLAGS=-mod=mod nice -n 10 go install -ldflags='-s -w' "github.com/minio/minio@$PIN" \
    >"$log" 2>&1 9>&-; then
    rm -rf "$folder"
    lacking "go install failed, see $log"
  fi
  mv "$folder/minio" "$CACHE"
  rmdir "$folder"
}

program() {
  find_program && return
  install_program || build_program
  find_program
}

free_port() {
  "$(find_python)" -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'
}

is_running() { # the process named in the folder is alive and is the server that was started there
  [ -f "$folder/pid" ] && kill -0 "$(cat "$folder/pid")" 2>/dev/null &&
    ps -ww -o args= -p "$(cat "$folder/pid")" | grep -qF -- "$folder/data" # -ww: ignore COLUMNS
}

is_ready() { # PORT
  local answer
  exec 8<>"/dev/tcp/127.0.0.1/$1" || return 1
  # /minio/health/ready succeeds while requests still get 503 with a Retry-After of one minute.
  printf 'GET /minio/health/cluster HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n' >&8
  read -r -t 2 answer <&8 || answer=
  exec 8>&-
  [[ $answer == *" 200 "* ]]
} 2>/dev/null

start() { # [PORT]
  local path port user password pid deadline
  if is_running; then
    cat "$folder/access"
    return
  fi
  path=$(program) || exit $?
  mkdir -p "$folder/data"
  port=${1:-$(free_port)}
  user=${MINIO_ROOT_USER:-sprawl-test}
  password=${MINIO_ROOT_PASSWORD:-sprawl-test-secret}
  MINIO_ROOT_USER=$user MINIO_ROOT_PASSWORD=$password MINIO_BROWSER=off MINIO_UPDATE=off MINIO_CALLHOME_ENABLE=off \
    nohup "$path" server --quiet --address "127.0.0.1:$port" "$folder/data" \
    >"$folder/log" 2>&1 </dev/null &
  pid=$!
  echo "$pid" >"$folder/pid"
  (
    umask 077
    printf '%s\n' "MINIO_ENDPOINT=http://127.0.0.1:$port" "MINIO_ACCESS_KEY=$user" "MINIO_SECRET_KEY=$password" \
      "MINIO_PID=$pid" "MINIO_FOLDER=$folder" >"$folder/access"
  )
  deadline=$((SECONDS + READY_S))
  until is_ready "$port"; do
    kill -0 "$pid" 2>/dev/null || die "MinIO exited during startup: $(tail -n 3 "$folder/log")"
    [ "$SECONDS" -lt "$deadline" ] || { kill "$pid"; die "MinIO is not ready after $READY_S s, see $folder/log"; }
    sleep 0.05
  done
  cat "$folder/access"
}

stop() {
  local pid
  if is_running; then
    pid=$(cat "$folder/pid")
    kill "$pid"
    while kill -0 "$pid" 2>/dev/null; do sleep 0.05; done
  fi
  rm -f "$folder/pid" "$folder/access"
}

verb=${1:-}
folder=${2:-$PWD/build/minio}
[[ $folder == /* ]] || folder=$started_in/$folder
case $verb in
  start) start "${3:-}" ;;
  stop) stop ;;
  status) is_running && cat "$folder/access" || { echo "no MinIO runs in $folder" >&2; exit 3; } ;;
  find) find_program || lacking "none in \$MINIO_BIN, on PATH or in the cache (scripts/minio.sh build; needs micromamba or Go)" ;;
  build) program ;;
  *) die "usage: scripts/minio.sh start|stop|status [FOLDER] [PORT] | find | build" ;;
esac

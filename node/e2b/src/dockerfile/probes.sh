# shellcheck shell=bash
# E2B's ready commands use ss, pgrep and curl, which E2B installs in every template. If the image lacks one of them,
# a function handles the arguments that the SDKs pass.

if ! command -v ss >/dev/null; then
  ss() {
    local filter='sport = :([0-9]+)' wanted='' table address state port
    if [[ $* =~ $filter ]]; then wanted=${BASH_REMATCH[1]}; fi
    for table in tcp tcp6 udp udp6; do
      [ -r "/proc/net/$table" ] || continue
      while read -r _ address _ state _; do
        case $table:$state in tcp*:0A | udp*:07) ;; *) continue ;; esac
        port=$((16#${address##*:}))
        if [ "${wanted:-$port}" = "$port" ]; then echo "${table%6} LISTEN 0 0 *:$port *:*"; fi
      done <"/proc/net/$table"
    done
  }
fi

if ! command -v pgrep >/dev/null; then
  pgrep() {
    local file name status=1
    if [ $# != 1 ]; then echo "pgrep is not installed; add procps to the template" >&2; return 127; fi
    for file in /proc/[0-9]*/comm; do
      if read -r name 2>/dev/null <"$file" && [[ $name =~ $1 ]]; then echo "${file//[!0-9]/}"; status=0; fi
    done
    return $status
  }
fi

if ! command -v curl >/dev/null; then
  curl() (
    form='^-s -o /dev/null -w %[{]http_code[}] http://(([^/:]+)(:([0-9]+))?)(/[^ ]*)?$'
    if ! [[ $* =~ $form ]]; then echo "curl is not installed; add it to the template" >&2; exit 127; fi
    exec 3<>"/dev/tcp/${BASH_REMATCH[2]}/${BASH_REMATCH[4]:-80}" || exit 7
    printf 'GET %s HTTP/1.1\r\nHost: %s\r\nConnection: close\r\n\r\n' "${BASH_REMATCH[5]:-/}" "${BASH_REMATCH[1]}" >&3
    # With a timeout, bash polls first. A plain read can fail with EAGAIN on gVisor.
    read -r -t 10 _ status _ <&3 && printf %s "${status%$'\r'}"
  )
fi

# wait_until_idle SECONDS: replaces the ready command `sleep SECONDS`, and returns early once the sandbox has been idle
# for a second. It watches the whole sandbox, because a start command may daemonize or change its user.
wait_until_idle() {
  sleep "$1" &
  timer=$! previous='' idle_samples=0
  while kill -0 "$timer" 2>/dev/null; do
    if sample_threads && [ "$ticks" = "$previous" ]; then idle_samples=$((idle_samples + 1)); else idle_samples=0; fi
    if [ "$idle_samples" = 5 ]; then kill "$timer" 2>/dev/null; break; fi
    previous=$ticks
    sleep 0.2
  done
  return 0
}

# Sets $ticks to the CPU times of all threads except those of the daemon and this probe. Fails if a thread is busy.
# It uses only builtins, because a child process would count as busy.
sample_threads() {
  ticks=''
  for thread in /proc/[0-9]*/task/[0-9]*; do
    case $thread in /proc/1/* | "/proc/$$/"* | "/proc/$timer/"*) continue ;; esac
    read -r stat 2>/dev/null <"$thread/stat" || continue
    # shellcheck disable=SC2086  # The fields after the name are separate words.
    set -- ${stat##*) }
    case $1 in R | D) return 1 ;; S) if resumes_soon; then return 1; fi ;; esac
    ticks="$ticks $thread ${12} ${13} ${14} ${15}"
  done
}

# Succeeds if the sleeping $thread is a short `sleep`, as in `sleep 5; server`, or waits for a file of a lazy image.
resumes_soon() {
  text=''
  case $stat in
    *' (sleep) '*)
      # `read` drops the NULs between the arguments. A long sleep only keeps a container alive.
      read -r text 2>/dev/null <"$thread/cmdline"
      case ${text##*sleep} in inf* | [1-9][0-9][0-9]* | *[mhd]) return 1 ;; esac
      ;;
    *)
      read -r text 2>/dev/null <"$thread/wchan"
      case $text in request_wait_answer* | *fuse_*request*) ;; *) return 1 ;; esac
      ;;
  esac
}

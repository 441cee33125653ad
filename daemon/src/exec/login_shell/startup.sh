# Sources a login shell's startup files in the usual order. /etc/profile often resets PATH, so the PATH from the
# image, the sandbox or the request is prepended again before the user's files are sourced.

if [ "${BASH##*/}" = bash ]; then
  # bash was started in POSIX mode, so that it reads only this file. Undo that mode's other effects.
  set +o posix
  shopt -u inherit_errexit shift_verbose 2>/dev/null
  MAILCHECK=60
  if [ "${HISTFILE-}" = ~/.sh_history ]; then HISTFILE=~/.bash_history; fi
fi
if [ "${ATOLL_ENV+is_set}" ]; then ENV=$ATOLL_ENV; else unset ENV; fi

if [ -r /etc/profile ]; then . /etc/profile; fi
ATOLL_ENV=$PATH:
PATH=$ATOLL_PATH
while [ "$ATOLL_ENV" ]; do
  case :$PATH: in
    *:"${ATOLL_ENV%%:*}":*) ;;
    *) PATH=$PATH:${ATOLL_ENV%%:*} ;;
  esac
  ATOLL_ENV=${ATOLL_ENV#*:}
done
export PATH
unset ATOLL_PATH ATOLL_ENV

if [ "${BASH##*/}" = bash ] && [ -r ~/.bash_profile ]; then . ~/.bash_profile
elif [ "${BASH##*/}" = bash ] && [ -r ~/.bash_login ]; then . ~/.bash_login
elif [ -r ~/.profile ]; then . ~/.profile
fi
if [ "${BASH##*/}" != bash ] && [ -r "${ENV-}" ]; then . "$ENV"; fi

# The host name is the sandbox's ID, so show its name instead. The prompt refers to the variable, so that the shell
# never evaluates the name.
while [ "${ATOLL_SANDBOX_NAME-}" ]; do
  case ${PS1-} in
    *\\[hH]*) PS1=${PS1%%\\[hH]*}\${ATOLL_SANDBOX_NAME}${PS1#*\\[hH]} ;;
    *) break ;;
  esac
done

# What a login shell of this sandbox reads, in the usual order. /etc/profile sets PATH anew, mostly, which would hide the programs that the
# image, the sandbox or the caller has put there: theirs comes first again, before the user's own files have their say.

if [ "${BASH##*/}" = bash ]; then
  # bash was started in the mode in which it reads this file and no other. These are what that mode leaves behind.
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

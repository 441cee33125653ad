#!/bin/sh
# Runs $WRAPPED_PROGRAM with a limit of 4,096 open files, which it cannot raise.
exec prlimit --nofile=4096 setpriv --bounding-set -sys_resource "$WRAPPED_PROGRAM" "$@"

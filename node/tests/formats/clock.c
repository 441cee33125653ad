// A preloaded library that adds $CLOCK_OFFSET_S to the wall clock of its process.
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    const char *offset = clock == CLOCK_REALTIME ? getenv("CLOCK_OFFSET_S") : NULL;
    if (offset) now->tv_sec += atol(offset);
    return result;
}

time_t time(time_t *seconds) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return seconds ? *seconds = now.tv_sec : now.tv_sec;
}

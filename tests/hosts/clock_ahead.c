/* With LD_PRELOAD, puts a process's clock AHEAD_S seconds ahead. Linux has no namespace for that clock, and
   libfaketime 0.9.10 breaks Python's time.sleep(). */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <semaphore.h>
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int status = real(clock, now);
    if (status == 0 && clock == CLOCK_REALTIME) now->tv_sec += AHEAD_S;
    return status;
}

/* The locks of Python 3.10 give the kernel a deadline on that clock. */
int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    struct timespec true_deadline = {deadline->tv_sec - AHEAD_S, deadline->tv_nsec};
    return sem_clockwait(semaphore, CLOCK_REALTIME, &true_deadline);
}

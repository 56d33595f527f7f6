/* Reports the page size in FAKE_PAGE_BYTES to Python and LMDB. The kernel's pages do not change. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>

long sysconf(int name)
{
    long (*real)(int) = (long (*)(int))dlsym(RTLD_NEXT, "sysconf");
    return name == _SC_PAGESIZE ? atol(getenv("FAKE_PAGE_BYTES")) : real(name);
}

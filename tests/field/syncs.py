"""A disk whose syncs hang."""

import shutil
import subprocess

import pytest

HANGING_SYNC = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int fdatasync(int fd) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    int left = atoi(getenv("HANG_CENTISECONDS"));
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, getenv("HANG_FILES")))
        while (access("hang", F_OK) == 0 && left-- > 0) usleep(10000);
    return ((int (*)(int))dlsym(RTLD_NEXT, "fdatasync"))(fd);
}
"""


def held_syncs(lab, files, at_most_s=3600):
    """For `Host.start`: syncs of paths that contain `files` wait while the lab has a file `hang`."""
    if shutil.which("cc") is None:
        pytest.skip("no C compiler")
    library = lab.folder / "hang.so"
    if not library.exists():
        compiler = ["cc", "-shared", "-fPIC", "-o", library, "-xc", "-"]
        subprocess.run(compiler, input=HANGING_SYNC.encode(), check=True)
    env = {"LD_PRELOAD": str(library), "HANG_FILES": files, "HANG_CENTISECONDS": str(100 * at_most_s)}
    return {"env": env, "cwd": lab.folder}

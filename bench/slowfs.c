/* A FUSE passthrough file system that delays every sync, regardless of how the server requests it.
 *
 *     slowfs SOURCE DELAY_FILE MOUNTPOINT [FUSE options]
 *
 * DELAY_FILE is read on every sync, and holds the duration of a sync in milliseconds. */
#define FUSE_USE_VERSION 31
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <fuse.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

static char *source;
static int delay_fd;

static void delay_sync(void)
{
    char text[64] = "";
    long sync_ms = 0;

    if (pread(delay_fd, text, sizeof text - 1, 0) > 0)
        sscanf(text, "%ld", &sync_ms);
    usleep(sync_ms * 1000);
}

static const char *source_path(const char *path, char *buffer)
{
    snprintf(buffer, PATH_MAX, "%s%s", source, path);
    return buffer;
}

#define SOURCE_PATH(path) source_path(path, (char[PATH_MAX]){0})
#define RETURN_STATUS(call) return (call) == -1 ? -errno : 0

static void *init_fs(struct fuse_conn_info *connection, struct fuse_config *config)
{
    /* Keep writes in the page cache until a sync, as a disk file system does. */
    connection->want |= connection->capable & FUSE_CAP_WRITEBACK_CACHE;
    config->nullpath_ok = config->hard_remove = config->use_ino = config->kernel_cache = 1;
    config->entry_timeout = config->attr_timeout = 3600;
    return NULL;
}

static int get_attributes(const char *path, struct stat *result, struct fuse_file_info *file)
{
    if (file)
        RETURN_STATUS(fstat(file->fh, result));
    RETURN_STATUS(lstat(SOURCE_PATH(path), result));
}

static int open_file(const char *path, struct fuse_file_info *file)
{
    /* The kernel reads to fill partial pages, even if the file was opened write-only. */
    int flags = (file->flags & ~(O_ACCMODE | O_APPEND | O_DIRECT)) | O_RDWR;
    int fd = open(SOURCE_PATH(path), flags);

    if (fd == -1 && errno == EACCES)
        fd = open(SOURCE_PATH(path), O_RDONLY);
    file->fh = fd;
    return fd == -1 ? -errno : 0;
}

static int create_file(const char *path, mode_t mode, struct fuse_file_info *file)
{
    int fd = open(SOURCE_PATH(path), O_RDWR | O_CREAT | (file->flags & (O_EXCL | O_TRUNC)), mode);

    file->fh = fd;
    return fd == -1 ? -errno : 0;
}

static int release(const char *path, struct fuse_file_info *file)
{
    RETURN_STATUS(close(file->fh));
}

static int read_file(const char *path, char *to, size_t size, off_t at, struct fuse_file_info *file)
{
    ssize_t count = pread(file->fh, to, size, at);

    return count == -1 ? -errno : (int)count;
}

static int write_file(const char *path, const char *from, size_t size, off_t at,
                      struct fuse_file_info *file)
{
    ssize_t count = pwrite(file->fh, from, size, at);

    return count == -1 ? -errno : (int)count;
}

static int sync_file(const char *path, int only_data, struct fuse_file_info *file)
{
    delay_sync();
    RETURN_STATUS(only_data ? fdatasync(file->fh) : fsync(file->fh));
}

static int sync_directory(const char *path, int only_data, struct fuse_file_info *file)
{
    delay_sync();
    RETURN_STATUS(fsync(dirfd((DIR *)file->fh)));
}

static int allocate(const char *path, int mode, off_t at, off_t size, struct fuse_file_info *file)
{
    RETURN_STATUS(fallocate(file->fh, mode, at, size));
}

static int resize(const char *path, off_t size, struct fuse_file_info *file)
{
    if (file)
        RETURN_STATUS(ftruncate(file->fh, size));
    RETURN_STATUS(truncate(SOURCE_PATH(path), size));
}

static int set_times(const char *path, const struct timespec times[2], struct fuse_file_info *file)
{
    if (file)
        RETURN_STATUS(futimens(file->fh, times));
    RETURN_STATUS(utimensat(AT_FDCWD, SOURCE_PATH(path), times, AT_SYMLINK_NOFOLLOW));
}

static int set_mode(const char *path, mode_t mode, struct fuse_file_info *file)
{
    if (file)
        RETURN_STATUS(fchmod(file->fh, mode));
    RETURN_STATUS(chmod(SOURCE_PATH(path), mode));
}

static int open_directory(const char *path, struct fuse_file_info *file)
{
    DIR *directory = opendir(SOURCE_PATH(path));

    file->fh = (uintptr_t)directory;
    return directory ? 0 : -errno;
}

static int read_directory(const char *path, void *to, fuse_fill_dir_t fill, off_t at,
                          struct fuse_file_info *file, enum fuse_readdir_flags flags)
{
    struct dirent *entry;

    rewinddir((DIR *)file->fh);
    while ((entry = readdir((DIR *)file->fh)))
        if (fill(to, entry->d_name, NULL, 0, 0))
            return -ENOMEM;
    return 0;
}

static int close_directory(const char *path, struct fuse_file_info *file)
{
    RETURN_STATUS(closedir((DIR *)file->fh));
}

static int make_directory(const char *path, mode_t mode)
{
    RETURN_STATUS(mkdir(SOURCE_PATH(path), mode));
}

static int remove_directory(const char *path)
{
    RETURN_STATUS(rmdir(SOURCE_PATH(path)));
}

static int remove_file(const char *path)
{
    RETURN_STATUS(unlink(SOURCE_PATH(path)));
}

static int get_fs_stats(const char *path, struct statvfs *result)
{
    RETURN_STATUS(statvfs(source, result));
}

static int rename_file(const char *from, const char *to, unsigned flags)
{
    RETURN_STATUS(renameat2(AT_FDCWD, SOURCE_PATH(from), AT_FDCWD, SOURCE_PATH(to), flags));
}

static const struct fuse_operations operations = {
    .init = init_fs,
    .getattr = get_attributes,
    .open = open_file,
    .create = create_file,
    .release = release,
    .read = read_file,
    .write = write_file,
    .fsync = sync_file,
    .fsyncdir = sync_directory,
    .fallocate = allocate,
    .truncate = resize,
    .utimens = set_times,
    .chmod = set_mode,
    .opendir = open_directory,
    .readdir = read_directory,
    .releasedir = close_directory,
    .mkdir = make_directory,
    .rmdir = remove_directory,
    .unlink = remove_file,
    .rename = rename_file,
    .statfs = get_fs_stats,
};

int main(int count, char **arguments)
{
    if (count < 4) {
        fprintf(stderr, "usage: slowfs SOURCE DELAY_FILE MOUNTPOINT [FUSE options]\n");
        return 2;
    }
    source = realpath(arguments[1], NULL);
    delay_fd = open(arguments[2], O_RDONLY);
    if (!source || delay_fd == -1) {
        perror("slowfs");
        return 1;
    }
    arguments[2] = arguments[0];
    return fuse_main(count - 2, arguments + 2, &operations, NULL);
}

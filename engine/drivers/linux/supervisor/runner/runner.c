/* The runner: creates processes for the supervisor. Each process reads a list of system calls and makes them.
 *
 * The runner knows nothing of containers. step_list.py defines the format, steps.py writes the lists, and runner/client.py is
 * the other end of the socket on descriptor 0. Only the new process reads its list, so no process inherits the
 * environment of an earlier one.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/sched.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { FORMAT = 2, DESCRIPTORS = 64, REGISTERS = 1024, LIST_BYTES = 128 << 10, NOTE_BYTES = 16 << 10 };
enum { NOTE = 0xfffe, COMPARE = 0xffff, ANY_ERROR = 0xffff };
enum { VALUE, OFFSET, REGISTER, ADDRESS };

/* The first six words are the arguments. One byte for the kind of each word follows the words, then the strings. */
struct step {
	uint32_t size, skip;
	uint16_t number, count, result, expected;
	int64_t words[];
};

static int64_t registers[REGISTERS], list[LIST_BYTES / 8];
static char *note; /* shared with the supervisor: see report.py */

static long perform(struct step *step)
{
	int64_t *w = step->words;
	uint8_t *kinds = (uint8_t *)(w + step->count);

	for (int i = 0; i < step->count; i++)
		if (kinds[i] == OFFSET)
			w[i] += (int64_t)step;
		else if (kinds[i] == REGISTER)
			w[i] = registers[w[i]];
		else if (kinds[i] == ADDRESS)
			w[i] = (int64_t)&registers[w[i]];
	if (step->number == NOTE)
		return stpcpy(note, (char *)w[0]) - note;
	if (step->number != COMPARE)
		return syscall(step->number, w[0], w[1], w[2], w[3], w[4], w[5]);
	/* COMPARE fails unless w0 & w1 is w2, and yields w3. step_list.py makes assignments and jumps of it. */
	errno = ECANCELED;
	return (w[0] & w[1]) == w[2] ? w[3] : -1;
}

/* Returns only if the list does not reach its execve. */
static void follow_list(int socket)
{
	ssize_t size = read(socket, list, sizeof list);

	for (ssize_t at = 0; at < size;) {
		struct step *step = (struct step *)((char *)list + at);

		at += step->size;
		if ((registers[step->result] = perform(step)) >= 0)
			continue;
		if (step->expected != errno && step->expected != ANY_ERROR) {
			sprintf(note, "declined 0 %d %d", errno, step->number);
			return;
		}
		at += step->skip;
	}
}

/* The descriptors become the first registers. The first two are socket and note; the last may be a cgroup. */
static long create(uint64_t flags, const int *fds, int count)
{
	struct clone_args arguments = { .flags = flags | CLONE_PARENT };

	if (flags & CLONE_INTO_CGROUP)
		arguments.cgroup = fds[count - 1];
	long pid = syscall(SYS_clone3, &arguments, sizeof arguments);
	if (pid)
		return pid < 0 ? -errno : pid;
	for (int i = 0; i < count; i++)
		registers[i] = fds[i];
	note = mmap(NULL, NOTE_BYTES, PROT_READ | PROT_WRITE, MAP_SHARED, fds[1], 0);
	/* Descriptor 0 is the runner's socket: the child must not keep it, and 0 must stay taken. */
	if (note != MAP_FAILED && dup2(1, 0) == 0)
		follow_list(fds[0]);
	_exit(127);
}

int main(void)
{
	prctl(PR_SET_DUMPABLE, 0);
	prctl(PR_SET_NAME, "runner");
	for (;;) {
		struct { uint64_t format, flags; } request;
		int fds[DESCRIPTORS];
		union { struct cmsghdr header; char bytes[CMSG_SPACE(sizeof fds)]; } control;
		struct iovec part = { &request, sizeof request };
		struct msghdr message = {
			.msg_iov = &part, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = sizeof control,
		};

		if (recvmsg(0, &message, MSG_CMSG_CLOEXEC) != sizeof request || !message.msg_controllen ||
		    message.msg_flags & MSG_CTRUNC)
			return 0;
		int count = (control.header.cmsg_len - CMSG_LEN(0)) / sizeof *fds;
		memcpy(fds, CMSG_DATA(&control.header), count * sizeof *fds);
		int64_t answer = request.format == FORMAT ? create(request.flags, fds, count) : -EPROTO;
		for (int i = 0; i < count; i++)
			close(fds[i]);
		if (write(0, &answer, sizeof answer) < 0)
			return 0;
	}
}

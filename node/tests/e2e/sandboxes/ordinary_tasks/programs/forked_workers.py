"""Forked workers read their parent's objects, which writes to the reference counts. Both cases fit in 1 GiB."""

import multiprocessing

context = multiprocessing.get_context("fork")


def read_in_workers(mib, count):
    objects = [bytes([number % 256]) * (256 << 10) for number in range(4 * mib)]
    barrier = context.Barrier(count)

    def work():
        assert all(data[0] == number % 256 for number, data in enumerate(objects))
        barrier.wait(30)

    workers = [context.Process(target=work, daemon=True) for _ in range(count)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(40)
        assert worker.exitcode == 0, worker.exitcode


read_in_workers(mib=30, count=32)
read_in_workers(mib=300, count=4)

"""Four forked workers read 300 MiB of objects, which writes to their reference counts. This fits in 1 GiB."""

import multiprocessing

objects = [bytes([number % 256]) * (256 << 10) for number in range(1200)]
context = multiprocessing.get_context("fork")
barrier = context.Barrier(4)


def work():
    assert all(data[0] == number % 256 for number, data in enumerate(objects))
    barrier.wait(30)


workers = [context.Process(target=work, daemon=True) for _ in range(barrier.parties)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join(40)
    assert worker.exitcode == 0, worker.exitcode

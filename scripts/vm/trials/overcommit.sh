# A node with swap holds four times as many waiting sandboxes as fit in its memory, and none is killed.
# shellcheck shell=bash disable=SC2154
node_mib=${ATOLL_VM_NODE_MIB:-512} heap_mib=${ATOLL_VM_HEAP_MIB:-64}
count=$(((4 * node_mib + heap_mib - 1) / heap_mib))

mkswap --quiet /dev/vdc $((8 * node_mib * 1024))
swapon /dev/vdc
cgroup=/var/lib/atoll.runner/runner.cgroup
limit=$cgroup/memory.max
[ -e "$limit" ] || limit=$cgroup/memory.limit_in_bytes
unlimited=$(cat "$limit")
echo "${node_mib}M" >"$limit"

# Fills the heap with distinct buffers of source code and random bytes, waits for a signal, and verifies them.
program="
import os, signal, zlib
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
text = open(os.__file__, 'rb').read()
heap = [text[n % 9973:][:12288] + os.urandom(4096) for n in range($heap_mib * 64)]
checksums = list(map(zlib.crc32, heap))
open('pid', 'w').write(str(os.getpid()))
print('filled', flush=True)
signal.sigwait([signal.SIGUSR1])
print('intact' if checksums == list(map(zlib.crc32, heap)) else 'corrupt')
"
ids=()
for ((number = 1; number <= count; number++)); do
  id=$(create '{"queueTimeout": 10, "autoStopInterval": 0}')
  ids+=("$id")
  run "$id" "setsid python3 -c \"$program\" >log 2>&1 &"
  until_prints 300 filled run "$id" 'cat log'
  if ((number % 4 == 0)); then ask -X POST "$api/api/sandbox/$id/pause" >/dev/null; fi
  if ((number % 8 == 0)); then note "$number of $count heaps are filled"; fi
done
note "$count sandboxes of $heap_mib MiB in $node_mib MiB; swap used: $(swapon --show=USED --noheadings)"

for id in "${ids[@]}"; do
  ask -X POST "$api/api/sandbox/$id/start" >/dev/null
  run "$id" 'xargs kill -USR1 <pid'
  until_prints 300 intact run "$id" 'tail -n 1 log'
  ask -X DELETE "$api/api/sandbox/$id" >/dev/null
done
note "every heap is intact"
echo "$unlimited" >"$limit"
swapoff /dev/vdc

# A sandbox is held to its limits by control groups of version 2, sees them, and can be paused.
id=$(shared_sandbox)
expect() { local got; got=$(run "$id" "$2"); [ "$got" = "$1" ] || fail "$2 printed: $got; expected: $1"; }
expect 1 nproc
expect 1024 "free --mebi | awk '/^Mem/ { print \$2 }'"
if on_gvisor "$id"; then
  expect 1073741824 'cat /sys/fs/cgroup/memory/memory.limit_in_bytes'
  expect killed '{ dd if=/dev/zero of=/dev/null bs=1800M count=1; } 2>/dev/null || echo killed'
else
  expect 1073741824 'cat /sys/fs/cgroup/memory.max'
  expect '100000 100000' 'cat /sys/fs/cgroup/cpu.max'
  expect refused 'echo max 2>/dev/null >/sys/fs/cgroup/memory.max || echo refused'
fi
expect 1 "ping -c 1 127.0.0.1 | grep -c 'bytes from'"
expect 1 "sudo ping -c 1 127.0.0.1 | grep -c 'bytes from'"
expect killed "{ python3 -c 'x = bytearray(2 << 30)'; } 2>/dev/null || echo killed"
note "limits are enforced and visible in the sandbox"
ask -X POST "$api/api/sandbox/$id/pause" >/dev/null
until_prints 60 paused field "$id" .state
ask -X POST "$api/api/sandbox/$id/start" >/dev/null
until_prints 60 up run "$id" 'echo up'
note "paused and resumed"

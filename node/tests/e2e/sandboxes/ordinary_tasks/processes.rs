//! Root's access to the processes of other users.

use super::{LEVELS, create_request, run};
use crate::harness::world::World;

/// Attaches to a process as `strace -p` does, with `PTRACE_SEIZE`, and prints the error number.
const ATTACH: &str = "sudo python3 -c 'import ctypes, sys; libc = ctypes.CDLL(None, use_errno=True); \
    print(libc.ptrace(0x4206, int(sys.argv[1]), None, None) and ctypes.get_errno())'";
/// Init scripts stop a service in this way, which compares the process's executable.
const STOP_SERVICE: &str = "sleep 100 & until [ /proc/$!/exe -ef /bin/sleep ]; do sleep 0.05; done
    sudo start-stop-daemon --stop --quiet --pid $! --exec /bin/sleep && ! wait $!";

pub(super) fn managed_by_root(world: &World) {
    for level in LEVELS {
        let sandbox = world.create_with(0, create_request(level));
        let output = |command: &str| run(world, &sandbox, command);
        world.serve(&sandbox, 7000, "python3 -m http.server --bind 127.0.0.1 7000");

        let server = output("sudo lsof -t -i tcp:7000 -s tcp:listen");
        let server: u32 = server.trim().parse().unwrap_or_else(|_| panic!("{level}: {server}"));
        let sockets = output("sudo ss -ltnp");
        assert!(sockets.contains(&format!("pid={server},")), "{level}: {sockets}");
        assert_eq!(output(&format!("{ATTACH} {server}")), "0\n", "{level}");
        output("sudo fuser -k 7000/tcp");
        output(&format!("timeout 20 sh -c 'while [ -e /proc/{server}/exe ]; do sleep 0.05; done'"));
        output(STOP_SERVICE);

        // The error is EPERM.
        assert_eq!(output(&format!("{ATTACH} 1")), "1\n", "{level}");
        for command in ["head -c 1 /proc/1/mem", "cat /proc/1/environ", "readlink -v /proc/1/fd/0"] {
            let denial = output(&format!("! sudo {command}"));
            assert!(denial.contains("Permission denied"), "{level}: {command}: {denial}");
        }
    }
}

//! Tests with the stock OpenSSH client tools.

use std::fs::File;
use std::process::Stdio;
use std::time::{Duration, Instant};

use atoll_api::access::Target;
use atoll_api::ids::SandboxId;
use atoll_ssh::SshLimits;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::fake_daemon::{INNER_HOST, SFTP_SERVER};
use crate::world::{World, run, run_with_input, text, with_timeout};

const MIB: usize = 1024 * 1024;

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn exec_returns_stdout_stderr_and_exit_code() {
    let world = World::new().await;

    let output = run(world.ssh(&[], "echo out; echo err >&2; exit 7")).await;

    assert_eq!(output.status.code(), Some(7), "{}", text(&output.stderr));
    assert_eq!(text(&output.stdout), "out\n");
    assert_eq!(text(&output.stderr), "err\n");
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn a_program_killed_by_a_signal_is_not_a_success() {
    let world = World::new().await;

    let output = run(world.ssh(&[], "kill -TERM $$")).await;

    assert_eq!(output.status.code(), Some(255));
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn client_environment_is_forwarded() {
    let world = World::new().await;

    let output = run(world.ssh(&["-o", "SetEnv=ATOLL_TEST=from-client"], "echo $ATOLL_TEST")).await;

    assert_eq!(text(&output.stdout), "from-client\n");
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn a_shell_without_a_terminal_reads_its_commands() {
    let world = World::new().await;
    let mut command = world.tool("ssh");
    command.arg(world.destination());

    let output = run_with_input(command, b"echo hello; exit 3\n".to_vec()).await;

    assert_eq!((output.status.code(), text(&output.stdout).as_str()), (Some(3), "hello\n"));
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn sixteen_mib_pass_both_ways_at_once_and_intact() {
    let world = World::new().await;
    let sent: Vec<u8> = (0..16 * MIB).map(|at| (at % 251) as u8 ^ (at >> 16) as u8).collect();

    let output = run_with_input(world.ssh(&[], "cat"), sent.clone()).await;

    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(output.stdout == sent, "{} of {} bytes came back as sent", output.stdout.len(), sent.len());
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn output_flows_while_endless_input_is_not_read() {
    let world = World::new().await;
    let mut command = world.ssh(&[], "head -c 16777216 /dev/zero");
    command.stdin(File::open("/dev/zero").unwrap());

    let output = run(command).await;

    assert!(output.status.success(), "{}", text(&output.stderr));
    assert_eq!(output.stdout.len(), 16 * MIB);
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn pty_has_client_size_and_term() {
    let world = World::new().await;
    let ssh = world.ssh(&["-tt"], "'stty size; echo TERM=$TERM; tty'");
    let args: Vec<_> = ssh.as_std().get_args().map(|arg| arg.to_str().unwrap()).collect();
    let mut script = tokio::process::Command::new("script");
    script.arg("-qec").arg(format!("stty rows 33 cols 91; exec ssh {}", args.join(" "))).arg("/dev/null");
    script.env("TERM", "vt220").stdin(Stdio::null());

    let output = run(script).await;

    let stdout = text(&output.stdout);
    assert!(stdout.contains("33 91"), "{stdout}");
    assert!(stdout.contains("TERM=vt220") && stdout.contains("/dev/pts/"), "{stdout}");
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn a_local_forward_reaches_a_port_of_the_sandbox() {
    let world = World::new().await;
    let inside = echo_server().await;
    let local = free_port();
    let forward = format!("127.0.0.1:{local}:localhost:{inside}");
    let mut command = world.tool("ssh");
    command.args(["-N", "-L", &forward]).arg(world.destination());
    let _ssh = command.spawn().unwrap();

    let mut tcp = with_timeout(connect_when_open(local)).await;
    let sent = vec![42; 3 * MIB];
    let (mut reader, mut writer) = tcp.split();
    let mut received = Vec::new();
    with_timeout(async {
        let send = async {
            writer.write_all(&sent).await.unwrap();
            writer.shutdown().await.unwrap();
        };
        tokio::join!(send, reader.read_to_end(&mut received)).1.unwrap();
    })
    .await;

    assert!(received == sent, "{} bytes came back", received.len());
    assert_eq!(*world.sandbox.dialled.lock(), [Target::Port(inside)]);
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn jump_resolves_host_inside_sandbox() {
    let world = World::new().await;
    let inside = echo_server().await;
    let mut command = world.tool("ssh");
    command.args(["-W", &format!("{INNER_HOST}:{inside}")]).arg(world.destination());

    let output = run_with_input(command, b"over the hills".to_vec()).await;

    assert_eq!(text(&output.stdout), "over the hills");
    assert_eq!(*world.sandbox.dialled.lock(), [Target::Daemon]);
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn the_daemons_port_cannot_be_forwarded() {
    let world = World::new().await;
    let mut command = world.tool("ssh");
    command.args(["-W", "localhost:2280"]).arg(world.destination());

    let output = run(command).await;

    assert!(!output.status.success());
    assert!(text(&output.stderr).contains("belongs to its daemon"), "{}", text(&output.stderr));
    assert!(world.sandbox.dialled.lock().is_empty());
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn closed_port_is_reported() {
    let world = World::new().await;
    let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
    not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = not_listening.local_addr().unwrap().port();
    let mut command = world.tool("ssh");
    command.args(["-W", &format!("localhost:{port}")]).arg(world.destination());

    let output = run(command).await;

    let error = text(&output.stderr);
    assert!(error.contains(&format!("nothing listens on port {port}")), "{error}");
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn remote_forward_reaches_client() {
    let world = World::new().await;
    let outside = echo_server().await;
    let mut command = world.tool("ssh");
    command.args(["-N", "-R", &format!("0:127.0.0.1:{outside}")]).arg(world.destination());
    let mut ssh = command.spawn().unwrap();
    let mut line = String::new();
    let mut stderr = BufReader::new(ssh.stderr.take().unwrap());
    with_timeout(stderr.read_line(&mut line)).await.unwrap();
    // "Allocated port 40123 for remote forward to …"
    let inside = line.split(' ').nth(2).and_then(|port| port.parse().ok()).expect(&line);

    let mut tcp = with_timeout(TcpStream::connect(("127.0.0.1", inside))).await.unwrap();
    let sent = vec![42; 3 * MIB];
    let (mut reader, mut writer) = tcp.split();
    let mut received = Vec::new();
    with_timeout(async {
        let send = async {
            writer.write_all(&sent).await.unwrap();
            writer.shutdown().await.unwrap();
        };
        tokio::join!(send, reader.read_to_end(&mut received)).1.unwrap();
    })
    .await;

    assert!(received == sent, "{} bytes came back", received.len());
}

/// Without a disconnect, a supervisor that keeps the tunnel up would not notice the lost forward.
#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn lost_remote_forward_disconnects_client() {
    let world = World::new().await;
    let mut command = world.tool("ssh");
    command.args(["-N", "-R", "0:127.0.0.1:1"]).arg(world.destination());
    let mut ssh = command.spawn().unwrap();
    let mut stderr = BufReader::new(ssh.stderr.take().unwrap());
    let mut line = String::new();
    with_timeout(stderr.read_line(&mut line)).await.unwrap();
    assert!(line.starts_with("Allocated port"), "{line}");

    world.sandbox.stopped.cancel();

    let status = with_timeout(ssh.wait()).await.unwrap();
    with_timeout(stderr.read_to_string(&mut line)).await.unwrap();
    assert!(status.code() == Some(255) && line.contains("Connect again"), "{status} {line}");
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn sockets_are_forwarded_both_ways() {
    let world = World::new().await;
    let outside = echo_server().await;
    let (inside, local) = (world.path("inside"), free_port());
    let remote_forward = format!("{}:127.0.0.1:{outside}", inside.display());
    let local_forward = format!("127.0.0.1:{local}:{}", inside.display());
    let mut command = world.tool("ssh");
    command.args(["-N", "-R", &remote_forward, "-L", &local_forward]).arg(world.destination());
    let _ssh = command.spawn().unwrap();
    with_timeout(async {
        while !inside.exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;

    let mut tcp = with_timeout(connect_when_open(local)).await;
    tcp.write_all(b"round and back").await.unwrap();
    tcp.shutdown().await.unwrap();
    let mut received = String::new();
    with_timeout(tcp.read_to_string(&mut received)).await.unwrap();

    assert_eq!(received, "round and back");
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn agent_is_forwarded() {
    let world = World::new().await;
    let (key, socket) = (world.path("key"), world.path("agent"));
    let mut keygen = tokio::process::Command::new("ssh-keygen");
    keygen.args(["-q", "-t", "ed25519", "-N", "", "-C", "the client's key", "-f"]).arg(&key);
    assert!(run(keygen).await.status.success());
    let _agent =
        tokio::process::Command::new("ssh-agent").arg("-D").arg("-a").arg(&socket).kill_on_drop(true).spawn();
    let add = || {
        let mut add = tokio::process::Command::new("ssh-add");
        add.arg("-q").arg(&key).env("SSH_AUTH_SOCK", &socket);
        add
    };
    with_timeout(async {
        while !run(add()).await.status.success() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;

    let mut ssh = world.tool_with_agent("ssh", socket.to_str().unwrap());
    ssh.arg("-A").arg(world.destination()).arg("ssh-add -l; ssh-add -l");
    let output = run(ssh).await;
    let without = run(world.ssh(&["-a"], "echo \"[$SSH_AUTH_SOCK]\"")).await;

    let listed = text(&output.stdout);
    assert_eq!(listed.matches("the client's key").count(), 2, "{listed}{}", text(&output.stderr));
    assert_eq!(text(&without.stdout), "[]\n");
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn failed_forwards_do_not_end_session() {
    let world =
        World::with_limits(SshLimits { forwards_per_connection_max: 2, ..SshLimits::default() }).await;
    let taken = echo_server().await;
    let occupied = format!("{taken}:localhost:1");
    let forwards =
        ["-R", &occupied, "-R", "0:localhost:1", "-R", "0:localhost:2", "-R", "0:localhost:3", "-X"];

    let output = run(world.ssh(&forwards, "echo still here")).await;

    assert_eq!(text(&output.stdout), "still here\n");
    let stderr = text(&output.stderr);
    assert_eq!(stderr.matches("Allocated port").count(), 2, "{stderr}");
    assert_eq!(stderr.matches("remote port forwarding failed").count(), 2, "{stderr}");
}

/// API v2 clients use the `SANDBOX_ID#TOKEN` form.
#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn sandbox_id_prefix_must_match_token() {
    let mut world = World::new().await;
    let (token, sandbox_id) = (world.token.clone(), world.directory.grant.sandbox_id);
    let other = SandboxId::new(sandbox_id.region(), [99; 14]);
    for (user, is_accepted) in [
        (format!("{sandbox_id}#{token}"), true),
        (format!("{other}#{token}"), false),
        (format!("#{token}"), false),
    ] {
        world.token = user;

        let output = run(world.ssh(&[], "echo in")).await;

        assert_eq!(output.status.success(), is_accepted, "{}: {}", world.token, text(&output.stderr));
    }
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn invalid_token_is_rejected_with_hint() {
    let mut world = World::new().await;
    for wrong in ["05aaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", "root"] {
        world.token = wrong.into();
        let started = Instant::now();

        let output = run(world.ssh(&[], "echo no")).await;

        assert!(started.elapsed() < Duration::from_secs(5));
        assert_eq!(output.status.code(), Some(255));
        let error = text(&output.stderr);
        assert!(error.contains("ask for a new one"), "{error}");
        assert!(output.stdout.is_empty());
    }
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn revoking_token_disconnects_session() {
    let world = World::new().await;
    let mut ssh = world.ssh(&[], "echo ready; exec sleep 1000").spawn().unwrap();
    let mut stdout = BufReader::new(ssh.stdout.take().unwrap());
    let mut line = String::new();
    with_timeout(stdout.read_line(&mut line)).await.unwrap();
    assert_eq!(line, "ready\n");

    world.directory.revoked.cancel();

    let output = with_timeout(ssh.wait_with_output()).await.unwrap();
    assert_eq!(output.status.code(), Some(255));
    assert!(text(&output.stderr).contains("was revoked"), "{}", text(&output.stderr));
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn shutdown_asks_clients_to_reconnect() {
    let world = World::new().await;
    let mut ssh = world.ssh(&[], "echo ready; exec sleep 1000").spawn().unwrap();
    let mut stdout = BufReader::new(ssh.stdout.take().unwrap());
    let mut line = String::new();
    with_timeout(stdout.read_line(&mut line)).await.unwrap();

    with_timeout(world.server.shutdown(Duration::from_secs(10))).await;

    let output = with_timeout(ssh.wait_with_output()).await.unwrap();
    assert!(text(&output.stderr).contains("any other node"), "{}", text(&output.stderr));
    // A child forked by another test holds a copy of the listener until it calls exec.
    with_timeout(async {
        while TcpStream::connect(world.server.local_addr()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn stopped_sandbox_is_reported() {
    let world = World::new().await;
    *world.sandbox.not_running.lock() = Some("stopped".into());

    let output = run(world.ssh(&[], "echo no")).await;

    assert_eq!(output.status.code(), Some(255));
    assert!(text(&output.stderr).contains("Is the Sandbox started?"), "{}", text(&output.stderr));
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn sftp_and_scp_carry_files_both_ways() {
    assert!(std::path::Path::new(SFTP_SERVER).exists(), "this test needs the package openssh-sftp-server");
    let world = World::new().await;
    let content: Vec<u8> = (0..5 * MIB).map(|at| (at % 241) as u8).collect();
    let (local, remote, back) = (world.path("local"), world.path("remote"), world.path("back"));
    std::fs::write(&local, &content).unwrap();

    let mut sftp = world.tool("sftp");
    sftp.args(["-q", "-b", "-"]).arg(world.destination());
    let batch = format!("put {} {}\nls -l {}\n", local.display(), remote.display(), remote.display());
    let put = run_with_input(sftp, batch.into_bytes()).await;
    let mut scp = world.tool("scp");
    scp.arg(format!("{}:{}", world.destination(), remote.display())).arg(&back);
    let copied = run(scp).await;

    assert!(put.status.success(), "{}", text(&put.stderr));
    assert!(copied.status.success(), "{}", text(&copied.stderr));
    assert!(std::fs::read(remote).unwrap() == content && std::fs::read(back).unwrap() == content);
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn concurrent_sessions_are_independent() {
    let world = World::new().await;

    let runs: Vec<_> =
        (0..50).map(|n| tokio::spawn(run(world.ssh(&[], &format!("echo {n}; exit {n}"))))).collect();

    for (n, running) in runs.into_iter().enumerate() {
        let output = running.await.unwrap();
        assert_eq!(text(&output.stdout), format!("{n}\n"), "{}", text(&output.stderr));
        assert_eq!(output.status.code(), i32::try_from(n).ok());
    }
}

async fn echo_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut tcp, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut reader, mut writer) = tcp.split();
                let _ = tokio::io::copy(&mut reader, &mut writer).await;
                let _ = writer.shutdown().await;
            });
        }
    });
    port
}

fn free_port() -> u16 {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

async fn connect_when_open(port: u16) -> TcpStream {
    loop {
        if let Ok(tcp) = TcpStream::connect(("127.0.0.1", port)).await {
            return tcp;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

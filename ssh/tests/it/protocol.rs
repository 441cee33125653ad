//! Tests with a russh client for features that are hard to script with OpenSSH: resizes, signals and multiple
//! channels.

use std::sync::Arc;

use russh::client::{self, Handle};
use russh::keys::ssh_key::private::{Ed25519Keypair, KeypairData};
use russh::keys::{PrivateKey, PrivateKeyWithHashAlg};
use russh::{ChannelMsg, Disconnect, Sig};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

use crate::world::{World, with_timeout};

struct AnyHost;

impl client::Handler for AnyHost {
    type Error = russh::Error;

    async fn check_server_key(
        &mut self,
        _key: &russh::keys::PublicKeyOrCertificate,
    ) -> Result<bool, russh::Error> {
        Ok(true)
    }

    /// Rejects the channel by dropping the reply handle.
    async fn server_channel_open_forwarded_tcpip(
        &mut self,
        _channel: russh::Channel<client::Msg>,
        _connected_address: &str,
        _connected_port: u32,
        _originator_address: &str,
        _originator_port: u32,
        _reply: client::ChannelOpenHandle,
        _session: &mut client::Session,
    ) -> Result<(), russh::Error> {
        Ok(())
    }
}

async fn log_in(world: &World) -> Handle<AnyHost> {
    let config = Arc::new(client::Config::default());
    let mut session = client::connect(config, world.server.local_addr(), AnyHost).await.unwrap();
    assert!(session.authenticate_none(&world.token).await.unwrap().success());
    session
}

#[tokio::test]
async fn every_auth_method_requires_valid_token() {
    let world = World::new().await;
    for user in [world.token.as_str(), "05aaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"] {
        let valid = user == world.token;
        let config = Arc::new(client::Config::default());
        let connect = || client::connect(config.clone(), world.server.local_addr(), AnyHost);

        let password = connect().await.unwrap().authenticate_password(user, "anything").await;
        assert_eq!(password.is_ok_and(|response| response.success()), valid);
        let interactive = connect().await.unwrap().authenticate_keyboard_interactive_start(user, None).await;
        let succeeded = matches!(interactive, Ok(client::KeyboardInteractiveAuthResponse::Success));
        assert_eq!(succeeded, valid);
        let pair = KeypairData::Ed25519(Ed25519Keypair::from_seed(&[1; 32]));
        let key = PrivateKeyWithHashAlg::new(Arc::new(PrivateKey::new(pair, "").unwrap()), None);
        let publickey = connect().await.unwrap().authenticate_publickey(user, key).await;
        assert_eq!(publickey.is_ok_and(|response| response.success()), valid);
    }
}

#[tokio::test]
async fn exceeding_input_budget_disconnects_and_frees_memory() {
    let limits = atoll_ssh::SshLimits { input_bytes_max: 3 * 1024 * 1024, ..Default::default() };
    let world = World::with_limits(limits).await;
    let greedy = log_in(&world).await;
    for _ in 0..2 {
        let stuck = greedy.channel_open_session().await.unwrap();
        stuck.exec(true, "exec sleep 1000").await.unwrap();
        tokio::spawn(async move { stuck.data(&vec![0; 3 * 1024 * 1024][..]).await });
    }
    with_timeout(greedy).await.unwrap_err();

    let modest = log_in(&world).await;
    let mut channel = modest.channel_open_session().await.unwrap();
    channel.exec(true, "wc -c").await.unwrap();
    channel.data(&vec![0; 2 * 1024 * 1024][..]).await.unwrap();
    channel.eof().await.unwrap();

    read_until(&mut channel, "2097152").await;
}

async fn read_until(channel: &mut russh::Channel<client::Msg>, expected: &str) {
    let mut output = Vec::new();
    with_timeout(async {
        while !String::from_utf8_lossy(&output).contains(expected) {
            match channel.wait().await {
                Some(ChannelMsg::Data { data }) => output.extend_from_slice(&data),
                Some(_) => {}
                None => panic!("closed before {expected:?}: {}", String::from_utf8_lossy(&output)),
            }
        }
    })
    .await;
}

async fn read_exit(channel: &mut russh::Channel<client::Msg>) -> ChannelMsg {
    with_timeout(async {
        loop {
            match channel.wait().await {
                Some(exit @ (ChannelMsg::ExitStatus { .. } | ChannelMsg::ExitSignal { .. })) => return exit,
                Some(_) => {}
                None => panic!("the channel closed without an exit status"),
            }
        }
    })
    .await
}

#[tokio::test]
async fn a_resize_reaches_the_program() {
    let world = World::new().await;
    let session = log_in(&world).await;
    let mut channel = session.channel_open_session().await.unwrap();
    channel.request_pty(true, "xterm", 80, 24, 0, 0, &[]).await.unwrap();
    let program = "trap 'stty size; exit 0' WINCH; stty size; while :; do sleep 0.02; done";
    channel.exec(true, program).await.unwrap();
    read_until(&mut channel, "24 80").await;

    channel.window_change(132, 43, 0, 0).await.unwrap();

    read_until(&mut channel, "43 132").await;
}

#[tokio::test]
async fn signals_are_delivered_and_fatal_signal_is_reported() {
    let world = World::new().await;
    let session = log_in(&world).await;
    let mut channel = session.channel_open_session().await.unwrap();
    channel.exec(true, "trap 'echo caught' USR1; echo ready; while :; do sleep 0.02; done").await.unwrap();
    read_until(&mut channel, "ready").await;

    channel.signal(Sig::USR1).await.unwrap();
    read_until(&mut channel, "caught").await;
    channel.signal(Sig::TERM).await.unwrap();

    assert!(matches!(read_exit(&mut channel).await, ChannelMsg::ExitSignal { signal_name: Sig::TERM, .. }));
}

#[tokio::test]
async fn stalled_channel_does_not_block_others() {
    let world = World::new().await;
    let session = log_in(&world).await;
    let stuck = session.channel_open_session().await.unwrap();
    stuck.exec(true, "exec sleep 1000").await.unwrap();
    // Fill the whole window, which is far larger than the pipe and frame buffers.
    let filler = tokio::spawn(async move {
        let _ = stuck.data(&vec![0; 16 * 1024 * 1024][..]).await;
        stuck
    });

    for _ in 0..20 {
        let mut other = session.channel_open_session().await.unwrap();
        other.exec(true, "head -c 300000 /dev/zero; exit 4").await.unwrap();
        assert!(matches!(read_exit(&mut other).await, ChannelMsg::ExitStatus { exit_status: 4 }));
    }

    assert!(!filler.is_finished(), "unread input must apply backpressure");
    filler.abort();
}

#[tokio::test]
async fn one_channel_runs_one_program() {
    let world = World::new().await;
    let session = log_in(&world).await;
    let mut channel = session.channel_open_session().await.unwrap();
    channel.exec(true, "cat; exit 5").await.unwrap();

    channel.exec(true, "echo second").await.unwrap();
    channel.request_subsystem(true, "sftp").await.unwrap();
    channel.set_env(true, "LATE", "1").await.unwrap();
    channel.eof().await.unwrap();

    let mut failures = 0;
    let exit_status = with_timeout(async {
        loop {
            match channel.wait().await.expect("the program exits") {
                ChannelMsg::Failure => failures += 1,
                ChannelMsg::ExitStatus { exit_status } => return exit_status,
                ChannelMsg::Data { data } => panic!("{data:?}"),
                _ => {}
            }
        }
    })
    .await;
    assert_eq!((failures, exit_status), (3, 5));
}

#[tokio::test]
async fn session_limit_is_enforced_and_released() {
    let limits = atoll_ssh::SshLimits { sessions_per_connection_max: 3, ..Default::default() };
    let world = World::with_limits(limits).await;
    let session = log_in(&world).await;
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(session.channel_open_session().await.unwrap());
    }

    assert!(session.channel_open_session().await.is_err());

    let mut last = open.pop().unwrap();
    last.exec(true, "exit 0").await.unwrap();
    read_exit(&mut last).await;
    with_timeout(async { while last.wait().await.is_some() {} }).await;
    assert!(session.channel_open_session().await.is_ok());
}

#[tokio::test]
async fn forwarded_connections_have_their_own_limit() {
    let limits = atoll_ssh::SshLimits {
        sessions_per_connection_max: 1,
        tunnels_per_connection_max: 2,
        ..Default::default()
    };
    let world = World::with_limits(limits).await;
    let session = log_in(&world).await;
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port().into();
    let forward = || session.channel_open_direct_tcpip("localhost", port, "127.0.0.1", 1);
    let (first, _second) = (forward().await.unwrap(), forward().await.unwrap());

    let refused = forward().await.map(drop).unwrap_err();
    assert!(matches!(refused, russh::Error::ChannelOpenFailure(_)), "{refused:?}");
    let _terminal = session.channel_open_session().await.unwrap();

    first.close().await.unwrap();
    with_timeout(async { while forward().await.is_err() {} }).await;
}

#[tokio::test]
async fn remote_forward_works_at_the_session_limit() {
    let limits = atoll_ssh::SshLimits { sessions_per_connection_max: 1, ..Default::default() };
    let world = World::with_limits(limits).await;
    let session = log_in(&world).await;
    let port = session.tcpip_forward("localhost", 0).await.unwrap() as u16;
    let _only = session.channel_open_session().await.unwrap();

    let mut tcp = TcpStream::connect(("127.0.0.1", port)).await.unwrap();

    // The channel is offered to the client, which rejects it. Without a free permit, the read would hang.
    let read = with_timeout(tcp.read(&mut [0])).await;
    assert!(read.is_err() || read.is_ok_and(|count| count == 0));
}

#[tokio::test]
async fn upload_through_a_forward_outgrows_its_initial_window() {
    const BYTES: usize = 5 * 1024 * 1024;
    let world = World::new().await;
    let session = log_in(&world).await;
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port().into();
    let channel = session.channel_open_direct_tcpip("localhost", port, "127.0.0.1", 1).await.unwrap();
    let (mut accepted, _) = server.accept().await.unwrap();
    let (sent, mut received) = (vec![7; BYTES], vec![0; BYTES]);

    let (written, read) =
        with_timeout(async { tokio::join!(channel.data(&sent[..]), accepted.read_exact(&mut received)) })
            .await;

    assert!(written.is_ok() && read.is_ok() && received == sent, "{written:?} {read:?}");
}

#[tokio::test]
async fn closing_a_channel_hangs_up_its_program() {
    let world = World::new().await;
    let session = log_in(&world).await;
    let mut channel = session.channel_open_session().await.unwrap();
    let pid_file = world.path("pid");
    let program = format!("echo $$ > {}; echo ready; exec sleep 300", pid_file.display());
    channel.exec(true, program).await.unwrap();
    read_until(&mut channel, "ready").await;
    let pid: u32 = std::fs::read_to_string(&pid_file).unwrap().trim().parse().unwrap();
    let is_running =
        || std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    assert!(is_running());

    channel.close().await.unwrap();

    with_timeout(async {
        while is_running() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    })
    .await;
    session.disconnect(Disconnect::ByApplication, "", "").await.unwrap();
}

//! The web terminal's page, WebSocket and access control.

use std::os::unix::process::CommandExt;
use std::process::Command;

use futures_util::{SinkExt, StreamExt};
use serde_json::json;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use crate::world::{Socket, TIMEOUT, USER, World, eventually};

async fn connect(world: &World) -> Socket {
    let stream = TcpStream::connect(world.web_terminal()).await.unwrap();
    tokio_tungstenite::client_async("ws://sandbox/ws", stream).await.unwrap().0
}

async fn type_in(socket: &mut Socket, text: &str) {
    socket.send(Message::Text(text.into())).await.unwrap();
}

/// Reads text until `is_done` returns true or the socket closes.
async fn read_until(socket: &mut Socket, is_done: impl Fn(&str) -> bool) -> (String, Option<CloseFrame>) {
    let mut output = String::new();
    let reading = async {
        while !is_done(&output) {
            match socket.next().await.expect("a close frame").unwrap() {
                Message::Text(text) => output.push_str(&text),
                Message::Close(frame) => return frame,
                Message::Ping(_) | Message::Pong(_) => {}
                other => panic!("{other:?}"),
            }
        }
        None
    };
    let close = tokio::time::timeout(TIMEOUT, reading).await;
    (output.clone(), close.unwrap_or_else(|_| panic!("timed out; output: {output:?}")))
}

#[tokio::test]
#[ignore = "needs root"]
async fn page_assets_are_served_locally() {
    let world = World::new().await;

    let page = world.web_page("/").await.expect(200);
    assert!(page.headers["content-type"].to_str().unwrap().starts_with("text/html"));
    let text = page.text();
    let parts = text.split(['"']).filter(|part| part.ends_with(".js") || part.ends_with(".css"));
    let parts: Vec<_> = parts.collect();
    assert_eq!(parts.len(), 5);
    for part in parts {
        assert!(!part.contains("//"), "{part} is an external asset");
        assert!(world.web_page(&format!("/{part}")).await.expect(200).bytes().len() > 50, "{part}");
    }
    world.web_page("/none").await.expect_error(404, "NOT_FOUND");
    world.web_page("/ws").await.expect_error(400, "BAD_REQUEST");
    let ports = world.get("/port").await.expect(200).json();
    assert!(!ports["ports"].as_array().unwrap().contains(&json!(22222)), "{ports}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn socket_runs_a_user_shell_and_supports_resize() {
    let world = World::new().await;
    let mut socket = connect(&world).await;

    type_in(&mut socket, r#"{"rows": 41, "cols": 123}"#).await;
    type_in(&mut socket, "echo I am $(whoami 2>/dev/null || id -u) $USER; stty size\n").await;
    read_until(&mut socket, |text| text.contains("41 123\r\n") && text.contains(&format!("{USER}\r\n")))
        .await;
    // This is not a resize message, so it is treated as input.
    type_in(&mut socket, r#"echo '{"rows": 1}'"#).await;
    type_in(&mut socket, "\n").await;
    read_until(&mut socket, |text| text.contains("{\"rows\": 1}\r\n")).await;
    type_in(&mut socket, "exit 3\n").await;
    let (_, close) = read_until(&mut socket, |_| false).await;

    let close = close.unwrap();
    assert_eq!((u16::from(close.code), close.reason.as_str()), (1000, "the shell has ended with code 3"));
    assert_eq!(world.get("/process/pty").await.json(), json!({ "sessions": [] }));
}

#[tokio::test]
#[ignore = "needs root"]
async fn split_utf8_characters_are_reassembled() {
    let world = World::new().await;
    let mut socket = connect(&world).await;

    let bytes = "for n in $(seq 300); do printf '\\xf0\\x9f'; sleep 0.001; printf '\\x98\\x80'; done; echo; echo en''d\n";
    type_in(&mut socket, bytes).await;
    let (text, _) = read_until(&mut socket, |text| text.contains("end\r\n")).await;

    assert_eq!(text.matches('😀').count(), 300, "{text}");
    assert!(!text.contains(char::REPLACEMENT_CHARACTER));
}

#[tokio::test]
#[ignore = "needs root"]
async fn disconnect_deletes_the_terminal() {
    let world = World::new().await;
    let mut socket = connect(&world).await;
    type_in(&mut socket, "echo pid $$; (trap '' HUP; exec sleep 300)\n").await;
    let (text, _) = read_until(&mut socket, |text| {
        text.rsplit_once("pid ")
            .is_some_and(|(_, rest)| rest.ends_with("\n") && rest.starts_with(char::is_numeric))
    })
    .await;
    let pid = text.rsplit_once("pid ").unwrap().1.split_whitespace().next().unwrap();

    drop(socket);

    let process = format!("/proc/{pid}");
    eventually("the shell has exited", async || !std::path::Path::new(&process).exists()).await;
    assert_eq!(world.get("/process/pty").await.json(), json!({ "sessions": [] }));
}

#[tokio::test]
#[ignore = "needs root"]
async fn cross_origin_connection_is_rejected() {
    let world = World::new().await;

    for (origin, is_allowed) in [("https://evil.example", false), ("http://sandbox", true)] {
        let stream = TcpStream::connect(world.web_terminal()).await.unwrap();
        let mut request = "ws://sandbox/ws".into_client_request().unwrap();
        request.headers_mut().insert("origin", origin.parse().unwrap());
        assert_eq!(tokio_tungstenite::client_async(request, stream).await.is_ok(), is_allowed, "{origin}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn other_sandbox_users_are_rejected() {
    let world = World::new().await;
    let address = world.web_terminal();
    let probe = format!(
        "exec 3<>/dev/tcp/{}/{}; printf 'GET / HTTP/1.0\\r\\n\\r\\n' >&3 2>/dev/null; cat <&3 2>/dev/null | head -c 12",
        address.ip(),
        address.port()
    );

    assert_eq!(world.execute(&probe).await["result"], "HTTP/1.0 200");
    let as_uid = |uid: u32| {
        let output = Command::new("bash").uid(uid).gid(uid).args(["-c", &probe]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    assert_eq!([as_uid(0), as_uid(54999), as_uid(65534)], ["HTTP/1.0 200", "", ""]);
}

//! Computer use with the real desktop programs. The tests run serially, because they share display `:1`.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use axum::body::Body;
use base64::Engine;
use hyper::Method;
use image::{GenericImageView, RgbImage};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, MutexGuard};

use crate::screen::{Canvas, Event};
use crate::world::{Setup, World, eventually, require_programs};

static DISPLAY: Mutex<()> = Mutex::const_new(());

/// D-Bus requires a user that exists on the host. Every Debian system has `games`.
const UID: u32 = 5;
const PROGRAMS: [&str; 5] = ["Xvfb", "dbus-daemon", "xfce4-session", "x11vnc", "websockify"];
const NAMES: [&str; 6] = ["xvfb", "dbus", "xfce4", "atspi", "x11vnc", "novnc"];

struct TestDesktop {
    world: World,
    _display_lock: MutexGuard<'static, ()>,
}

impl std::ops::Deref for TestDesktop {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl TestDesktop {
    async fn started() -> TestDesktop {
        TestDesktop::with(Setup::default()).await
    }

    async fn with(setup: Setup) -> TestDesktop {
        require_programs(&PROGRAMS);
        let _display_lock = DISPLAY.lock().await;
        let desktop = TestDesktop { _display_lock, world: World::with(Setup { uid: UID, ..setup }).await };
        desktop.post_ok("start", json!({})).await;
        // Readiness covers only the window manager. These windows appear slightly later, on top of any
        // others.
        eventually("the panel and the background are there", async || {
            let windows = desktop.get_ok("display/windows").await;
            let titles: Vec<_> =
                windows["windows"].as_array().unwrap().iter().map(|window| window["title"].clone()).collect();
            titles.contains(&json!("xfce4-panel")) && titles.contains(&json!("Desktop"))
        })
        .await;
        desktop
    }

    async fn post_ok(&self, route: &str, body: Value) -> Value {
        self.post(&format!("/computeruse/{route}"), body).await.expect(200).json()
    }

    async fn get_ok(&self, route: &str) -> Value {
        self.get(&format!("/computeruse/{route}")).await.expect(200).json()
    }

    async fn screenshot(&self, route: &str) -> (RgbImage, Value) {
        let response = self.get_ok(route).await;
        let bytes =
            base64::engine::general_purpose::STANDARD.decode(response["screenshot"].as_str().unwrap());
        let bytes = bytes.unwrap();
        assert_eq!(response["sizeBytes"], bytes.len());
        (image::load_from_memory(&bytes).unwrap().into_rgb8(), response)
    }

    /// Starts a program on the desktop in the background.
    async fn open(&self, command: &str) {
        self.execute(&format!("setsid {command} >/dev/null 2>&1 </dev/null &")).await;
    }

    async fn window(&self, title: &str) -> Value {
        let mut found = Value::Null;
        eventually(&format!("a window {title:?}"), async || {
            let windows = self.get_ok("display/windows").await;
            let with_title = |window: &&Value| window["title"].as_str().unwrap().contains(title);
            let windows = windows["windows"].as_array().unwrap();
            found = windows.iter().find(with_title).cloned().unwrap_or_default();
            !found.is_null() && found["isActive"] == true
        })
        .await;
        found
    }

    async fn pids(&self) -> BTreeMap<String, i64> {
        let response = self.post_ok("start", json!({})).await;
        let status = response["status"].as_object().unwrap();
        status.iter().map(|(name, status)| (name.clone(), status["pid"].as_i64().unwrap())).collect()
    }
}

#[tokio::test]
#[ignore = "deploy/test.sh desktop"]
async fn desktop_starts_restarts_programs_and_stops_cleanly() {
    let desktop = TestDesktop::started().await;

    let started = desktop.post_ok("start", json!({})).await;
    for name in NAMES {
        let status = &started["status"][name];
        assert_eq!((&status["running"], &status["autoRestart"]), (&json!(true), &json!(true)), "{name}");
        let process = desktop.get_ok(&format!("process/{name}/status")).await;
        assert_eq!(process, json!({ "processName": name, "running": true }));
        assert!(desktop.get_ok(&format!("process/{name}/logs")).await["logs"].is_string());
        assert!(desktop.get_ok(&format!("process/{name}/errors")).await["errors"].is_string());
    }
    let before = desktop.pids().await;
    assert_eq!(before, desktop.pids().await, "a second start changes nothing");
    assert_eq!(desktop.get_ok("status").await, json!({ "status": "active" }));
    assert_eq!(desktop.get_ok("process-status").await, json!({ "status": "active" }));

    let mut banner = [0; 4];
    TcpStream::connect("127.0.0.1:5901").await.unwrap().read_exact(&mut banner).await.unwrap();
    assert_eq!(&banner, b"RFB ");
    assert!(desktop.get("/proxy/6080/vnc.html").await.expect(200).text().contains("noVNC"));
    assert_eq!(desktop.execute("echo $DISPLAY").await["result"], ":1\n");
    let owner = desktop.execute(&format!("stat -c %U /proc/{}", before["xvfb"])).await;
    assert_ne!(owner["result"], "root\n");

    // Restart one program through the API, and kill another.
    let restarted = desktop.post_ok("process/x11vnc/restart", json!({})).await;
    assert_eq!(restarted["processName"], "x11vnc");
    let pid = rustix::process::Pid::from_raw(before["novnc"] as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    eventually("novnc's exit is logged", async || {
        desktop.get_ok("process/novnc/errors").await["errors"].as_str().unwrap().contains("exit code 137")
    })
    .await;
    eventually("novnc runs again", async || {
        desktop.get_ok("status").await["status"] == "active"
            && TcpStream::connect("127.0.0.1:6080").await.is_ok()
    })
    .await;
    let after = desktop.pids().await;
    assert!(after["x11vnc"] != before["x11vnc"] && after["novnc"] != before["novnc"]);
    assert_eq!((after["xvfb"], after["xfce4"]), (before["xvfb"], before["xfce4"]));

    let stopped = desktop.post_ok("stop", json!({})).await;
    for name in NAMES {
        assert_eq!(stopped["status"][name]["running"], false, "{name}");
    }
    assert_eq!(desktop.get_ok("status").await, json!({ "status": "inactive" }));
    assert_eq!(desktop.execute("echo [$DISPLAY]").await["result"], "[]\n");
    eventually("no process is left", async || desktop.children().is_empty()).await;
    desktop.post_ok("stop", json!({})).await;
    desktop.post_ok("start", json!({})).await;
    assert_eq!(desktop.get_ok("status").await, json!({ "status": "active" }));
}

#[tokio::test]
#[ignore = "deploy/test.sh desktop"]
async fn screenshots_match_the_screen() {
    let desktop = TestDesktop::started().await;
    let canvas = Canvas::open(0xcc3322);
    let is_red = |screenshot: &RgbImage| screenshot.pixels().all(|pixel| pixel.0 == [0xcc, 0x33, 0x22]);
    desktop.post_ok("mouse/move", json!({ "x": 500, "y": 400 })).await;
    eventually("the screen is red", async || {
        canvas.raise();
        is_red(&desktop.screenshot("screenshot").await.0)
    })
    .await;

    let display = desktop.get_ok("display/info").await["displays"][0].clone();
    let (width, height) =
        (display["width"].as_u64().unwrap() as u32, display["height"].as_u64().unwrap() as u32);
    assert_eq!((width, height), (1024, 768));
    assert_eq!((&display["isActive"], &display["id"]), (&json!(true), &json!(0)));

    let (full, response) = desktop.screenshot("screenshot").await;
    assert_eq!(full.dimensions(), (width, height));
    assert!(is_red(&full));
    assert_eq!(response["cursorPosition"], json!({ "x": 500, "y": 400 }));
    let (region, _) = desktop.screenshot("screenshot/region?x=10&y=20&width=301&height=200").await;
    assert_eq!(region.dimensions(), (301, 200));
    assert!(is_red(&region));

    // Drawing the cursor changes only the pixels near the pointer.
    let (with_cursor, _) = desktop.screenshot("screenshot?showCursor=true").await;
    let differs = |x: u32, y: u32| with_cursor.get_pixel(x, y) != full.get_pixel(x, y);
    let different: Vec<(u32, u32)> =
        full.enumerate_pixels().map(|(x, y, _)| (x, y)).filter(|(x, y)| differs(*x, *y)).collect();
    assert!(!different.is_empty());
    assert!(different.iter().all(|(x, y)| x.abs_diff(500) < 64 && y.abs_diff(400) < 64));
    let (at_cursor, _) =
        desktop.screenshot("screenshot/region?x=500&y=400&width=1&height=1&showCursor=true").await;
    assert_eq!(at_cursor.get_pixel(0, 0), with_cursor.get_pixel(500, 400));

    for (format, magic) in
        [("png", &b"\x89PNG"[..]), ("jpeg", b"\xff\xd8"), ("jpg", b"\xff\xd8"), ("webp", b"RIFF")]
    {
        let route = format!("screenshot/compressed?format={format}&quality=60&scale=0.5");
        let (screenshot, response) = desktop.screenshot(&route).await;
        assert_eq!(screenshot.dimensions(), (width / 2, height / 2), "{format}");
        let encoded = response["screenshot"].as_str().unwrap();
        let bytes = base64::engine::general_purpose::STANDARD.decode(encoded).unwrap();
        assert!(bytes.starts_with(magic), "{format}");
        for (actual, expected) in screenshot.get_pixel(100, 100).0.iter().zip([0xcc_u8, 0x33, 0x22]) {
            assert!(actual.abs_diff(expected) < 10, "{format}");
        }
    }
    let route = "screenshot/region/compressed?x=0&y=0&width=100&height=50&format=png&scale=0.1";
    let (small, _) = desktop.screenshot(route).await;
    assert_eq!(small.view(0, 0, 10, 5).dimensions(), small.dimensions());
    drop(canvas);
}

#[tokio::test]
#[ignore = "deploy/test.sh desktop"]
async fn mouse_requests_generate_the_expected_events() {
    let desktop = TestDesktop::started().await;
    let mut canvas = Canvas::open(0);
    let point = |x: i32, y: i32| json!({ "x": x, "y": y });

    assert_eq!(desktop.post_ok("mouse/move", point(300, 200)).await, point(300, 200));
    assert_eq!(desktop.get_ok("mouse/position").await, point(300, 200));
    canvas.clear();
    assert_eq!(desktop.post_ok("mouse/click", point(310, 210)).await, point(310, 210));
    assert_eq!(canvas.clicks(), ["down 1 310,210", "up 1 310,210"]);
    desktop.post_ok("mouse/click", json!({ "x": 20, "y": 30, "button": "right", "double": true })).await;
    assert_eq!(canvas.clicks(), ["down 3 20,30", "up 3 20,30", "down 3 20,30", "up 3 20,30"]);
    let three = json!({ "button": "middle", "clicks": 3, "double": true, "modifiers": ["ctrl", "Shift"] });
    desktop.post_ok("mouse/click", three).await;
    let clicks = canvas.clicks();
    assert_eq!(clicks.len(), 6, "clicks wins over double: {clicks:?}");
    assert_eq!(clicks[0], "down 2 20,30 shift ctrl");
    desktop.post_ok("mouse/click", json!({})).await;
    assert_eq!(canvas.clicks()[0], "down 1 20,30", "modifiers are released");

    desktop.post_ok("mouse/down", point(100, 100)).await;
    desktop.post_ok("mouse/move", point(120, 130)).await;
    desktop.post_ok("mouse/up", json!({})).await;
    assert_eq!(canvas.clicks(), ["down 1 100,100", "up 1 120,130"]);

    let drag = json!({ "startX": 10, "startY": 20, "endX": 400, "endY": 300 });
    assert_eq!(desktop.post_ok("mouse/drag", drag).await, point(400, 300));
    let events = canvas.events();
    let down = events.iter().position(|event| matches!(event, Event::Button { down: true, .. })).unwrap();
    let up = events.iter().position(|event| matches!(event, Event::Button { down: false, .. })).unwrap();
    let moves = events[down..up].iter().filter(|event| matches!(event, Event::Motion)).count();
    assert!(moves >= 5, "too few motion events: {moves}");
    assert_eq!(events[down].to_string(), "down 1 10,20");
    assert_eq!(events[up].to_string(), "up 1 400,300");

    for (direction, button) in [("up", 4), ("down", 5), ("left", 6), ("right", 7)] {
        let scroll = json!({ "x": 50, "y": 60, "direction": direction, "amount": 3 });
        assert_eq!(desktop.post_ok("mouse/scroll", scroll).await, json!({ "success": true }));
        let clicks = canvas.clicks();
        assert_eq!(clicks.len(), 6);
        assert_eq!(clicks[0], format!("down {button} 50,60"));
    }
}

#[tokio::test]
#[ignore = "deploy/test.sh desktop"]
async fn keyboard_requests_generate_the_expected_events() {
    let desktop = TestDesktop::started().await;
    let mut canvas = Canvas::open(0);

    desktop.post_ok("keyboard/key", json!({ "key": "Return" })).await;
    assert_eq!(canvas.keys(), ["down Return", "up Return"]);
    desktop.post_ok("keyboard/key", json!({ "key": "T", "modifiers": ["ctrl", "shift"] })).await;
    assert_eq!(canvas.pressed(), ["down Control_L", "down Shift_L+ctrl", "down t+ctrl+shift"]);
    desktop.post_ok("keyboard/hotkey", json!({ "keys": "ctrl + c" })).await;
    assert_eq!(canvas.keys(), ["down Control_L", "down c+ctrl", "up c", "up Control_L"]);
    desktop.post_ok("keyboard/hotkey", json!({ "keys": "cmd" })).await;
    assert_eq!(canvas.keys(), ["down Super_L", "up Super_L"]);
    desktop.post_ok("keyboard/down", json!({ "key": "shift" })).await;
    desktop.post_ok("keyboard/key", json!({ "key": "left" })).await;
    desktop.post_ok("keyboard/up", json!({ "key": "shift" })).await;
    assert_eq!(canvas.keys(), ["down Shift_L", "down Left+shift", "up Left", "up Shift_L"]);
    for (key, name) in [("f5", "F5"), ("num_plus", "KP_Add"), ("pageup", "Prior"), ("esc", "Escape")] {
        desktop.post_ok("keyboard/key", json!({ "key": key })).await;
        assert_eq!(canvas.keys()[0], format!("down {name}"), "{key}");
    }

    desktop.post_ok("keyboard/type", json!({ "text": "aB!" })).await;
    assert_eq!(canvas.text(), "aB!");
    // Use far more characters than there are spare keycodes.
    let letters: String =
        ('\u{410}'..'\u{450}').chain('\u{4e00}'..'\u{4e60}').chain("é€ß😀".chars()).collect();
    // Type in small batches. A client that is delayed while keycodes are remapped reads the wrong characters.
    for part in letters.chars().collect::<Vec<_>>().chunks(8) {
        let part: String = part.iter().collect();
        desktop.post_ok("keyboard/type", json!({ "text": part })).await;
        assert_eq!(canvas.text(), part);
    }
    let begin = std::time::Instant::now();
    desktop.post_ok("keyboard/type", json!({ "text": "slow", "delay": 50 })).await;
    assert!(begin.elapsed() >= std::time::Duration::from_millis(150));
    assert_eq!(canvas.text(), "slow");
}

#[tokio::test]
#[ignore = "deploy/test.sh desktop"]
async fn real_windows_receive_input_and_can_be_listed_and_moved() {
    let desktop = TestDesktop::started().await;
    let file = desktop.home().join("typed");

    desktop
        .open(&format!("xfce4-terminal --disable-server --title=typing -x sh -c 'cat > {}'", file.display()))
        .await;
    let window = desktop.window("typing").await;
    let text = "Grüße, мир! {}[]|\\~ \"x\" 日本\n";
    desktop.post_ok("keyboard/type", json!({ "text": text })).await;
    desktop.post_ok("keyboard/hotkey", json!({ "keys": "ctrl+d" })).await;
    eventually("the typed text is in the file", async || {
        std::fs::read_to_string(&file).is_ok_and(|actual| actual == text)
    })
    .await;
    eventually("the terminal is closed", async || {
        let windows = desktop.get_ok("display/windows").await;
        windows["windows"].as_array().unwrap().iter().all(|other| other["id"] != window["id"])
    })
    .await;

    desktop.open("mousepad").await;
    let before = desktop.window("Mousepad").await;
    let field = |window: &Value, side: &str| window[side].as_i64().unwrap();
    assert!(field(&before, "width") > 100 && field(&before, "height") > 100);
    // Drag the title bar, which is above the client area.
    let (x, y) = (field(&before, "x") + field(&before, "width") / 2, field(&before, "y") - 8);
    let drag = json!({ "startX": x, "startY": y, "endX": x + 60, "endY": y + 40 });
    desktop.post_ok("mouse/drag", drag).await;
    eventually("the window has moved", async || {
        let after = desktop.window("Mousepad").await;
        field(&after, "x") - field(&before, "x") > 30 && field(&after, "y") - field(&before, "y") > 20
    })
    .await;
}

#[tokio::test]
#[ignore = "deploy/test.sh desktop"]
async fn accessibility_tree_can_be_read_and_modified() {
    let desktop = TestDesktop::started().await;
    let file = desktop.home().join("note.txt");
    std::fs::write(&file, "old").unwrap();
    std::os::unix::fs::chown(&file, Some(UID), Some(UID)).unwrap();
    desktop.open(&format!("mousepad {}", file.display())).await;
    desktop.window("note.txt").await;

    let find = async |query: Value| desktop.post_ok("a11y/find", query).await["matches"].clone();
    let mut text = Value::Null;
    eventually("the editor is in the accessibility tree", async || {
        let found =
            desktop.post("/computeruse/a11y/find", json!({ "role": "text", "states": ["editable"] })).await;
        text = if found.status == 200 { found.json()["matches"][0].clone() } else { Value::Null };
        !text.is_null()
    })
    .await;
    assert!(text["bounds"]["width"].as_i64().unwrap() > 100, "{text}");
    let id = text["id"].as_str().unwrap();
    desktop.post_ok("a11y/node/value", json!({ "id": id, "value": "new grüße" })).await;
    desktop.post_ok("a11y/node/focus", json!({ "id": id })).await;
    desktop.post_ok("keyboard/hotkey", json!({ "keys": "ctrl+s" })).await;
    eventually("the file is saved", async || std::fs::read_to_string(&file).unwrap().trim() == "new grüße")
        .await;

    let tree = desktop.get_ok("a11y/tree").await;
    assert_eq!((&tree["root"]["name"], &tree["root"]["role"]), (&json!("mousepad"), &json!("application")));
    assert!(tree["root"]["children"][0]["children"].is_array(), "{tree}");
    let flat = desktop.get_ok("a11y/tree?scope=all&maxDepth=0").await;
    assert!(flat["root"].get("children").is_none(), "{flat}");
    let all = desktop.get_ok("a11y/tree?scope=all&maxDepth=1").await;
    let names: Vec<_> = all["root"]["children"].as_array().unwrap().iter().map(|app| &app["name"]).collect();
    assert!(names.contains(&&json!("mousepad")), "{names:?}");
    let pid = desktop.execute("pgrep -x mousepad").await["result"].as_str().unwrap().trim().to_owned();
    let by_pid = desktop.get_ok(&format!("a11y/tree?scope=pid&pid={pid}&maxDepth=0")).await;
    assert_eq!(by_pid["root"]["id"], tree["root"]["id"]);

    let quit = find(json!({ "name": "^Quit$", "nameMatch": "regex", "role": "menu item" })).await;
    assert!(quit[0]["actions"].as_array().is_some_and(|actions| !actions.is_empty()), "{quit}");
    assert_eq!(
        find(json!({ "name": "Quit", "nameMatch": "exact", "limit": 1 })).await.as_array().unwrap().len(),
        1
    );
    assert_eq!(find(json!({ "name": "no such thing" })).await, json!([]));
    let expect_rejected = async |route: &str, body: Value, status: u16, code: &str| {
        desktop.post(&format!("/computeruse/a11y/{route}"), body).await.expect_error(status, code);
    };
    expect_rejected("node/invoke", json!({ "id": quit[0]["id"], "action": "nosuch" }), 400, "BAD_REQUEST")
        .await;
    expect_rejected("node/value", json!({ "id": quit[0]["id"], "value": "x" }), 400, "BAD_REQUEST").await;
    expect_rejected("find", json!({ "name": "(", "nameMatch": "regex" }), 400, "BAD_REQUEST").await;
    expect_rejected("find", json!({ "nameMatch": "odd" }), 400, "BAD_REQUEST").await;
    expect_rejected("find", json!({ "states": ["odd"] }), 400, "BAD_REQUEST").await;
    expect_rejected("find", json!({ "limit": 0 }), 400, "BAD_REQUEST").await;
    expect_rejected("find", json!({ "scope": "odd" }), 400, "BAD_REQUEST").await;
    expect_rejected("find", json!({ "scope": "pid" }), 400, "BAD_REQUEST").await;
    expect_rejected("find", json!({ "scope": "pid", "pid": 1 }), 404, "NOT_FOUND").await;
    for route in ["node/focus", "node/invoke", "node/value"] {
        expect_rejected(route, json!({ "id": "odd" }), 400, "BAD_REQUEST").await;
        expect_rejected(route, json!({ "id": ":1.2:/a//b" }), 400, "BAD_REQUEST").await;
        expect_rejected(route, json!({ "id": ":9.99999:/org/a11y/atspi/accessible/1" }), 404, "NOT_FOUND")
            .await;
        let gone = format!("{}999999", quit[0]["id"].as_str().unwrap());
        expect_rejected(route, json!({ "id": gone }), 404, "NOT_FOUND").await;
        expect_rejected(route, json!({}), 400, "INVALID_REQUEST_BODY").await;
    }
    desktop.get("/computeruse/a11y/tree?maxDepth=-2").await.expect_error(400, "BAD_REQUEST");
    desktop.get("/computeruse/a11y/tree?maxDepth=x").await.expect_error(400, "BAD_REQUEST");

    desktop.post_ok("a11y/node/invoke", json!({ "id": quit[0]["id"] })).await;
    eventually("the editor has quit", async || desktop.execute("pgrep -x mousepad").await["exitCode"] == 1)
        .await;
    desktop.post_ok("stop", json!({})).await;
    desktop.get("/computeruse/a11y/tree").await.expect_error(503, "A11Y_UNAVAILABLE");
    let recording = desktop.post("/computeruse/recordings/start", json!({})).await;
    recording.expect_error(409, "RECORDING_CAPTURE_FAILED");
}

/// A search has a time limit, so each D-Bus call per node reduces how much of the desktop it covers.
#[tokio::test]
#[ignore = "deploy/test.sh desktop"]
async fn accessibility_search_reads_only_the_attributes_that_it_filters_by() {
    let desktop = TestDesktop::started().await;
    let log = desktop.home().join("calls.log");
    let address = "dbus-send --print-reply=literal --dest=org.a11y.Bus /org/a11y/bus org.a11y.Bus.GetAddress";
    desktop.open(&format!("sh -c 'dbus-monitor --profile --address $({address}) >{}'", log.display())).await;
    let calls = || std::fs::read_to_string(&log).unwrap_or_default();
    eventually("the monitor is connected", async || calls().contains("NameLost")).await;

    let found = desktop.post_ok("a11y/find", json!({ "scope": "all", "role": "no such role" })).await;

    assert_eq!(found["matches"], json!([]));
    eventually("the search is in the log", async || calls().matches("GetRoleName").count() > 5).await;
    for method in ["GetState", "GetInterfaces", "GetExtents"] {
        assert!(!calls().contains(method), "{}", calls());
    }
}

#[tokio::test]
#[ignore = "deploy/test.sh desktop"]
async fn recording_produces_a_playable_video() {
    require_programs(&["ffmpeg", "ffprobe"]);
    // Simulate a cold disk. ffmpeg's startup time must not count towards the duration.
    let slow = tempfile::tempdir().unwrap();
    let program = slow.path().join("ffmpeg");
    let real = String::from_utf8(std::process::Command::new("which").arg("ffmpeg").output().unwrap().stdout);
    std::fs::write(&program, format!("#!/bin/sh\nsleep 1.5\nexec {} \"$@\"\n", real.unwrap().trim()))
        .unwrap();
    for path in [slow.path(), &program] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let path = format!("{}:{}", slow.path().display(), std::env::var("PATH").unwrap());
    let desktop = TestDesktop::with(Setup { env: vec![("PATH", path)], ..Setup::default() }).await;
    let start = async |body: Value| desktop.post("/computeruse/recordings/start", body).await;

    let recording = start(json!({ "label": "my demo" })).await.expect(201).json();
    let id = recording["id"].as_str().unwrap();
    let item = format!("/computeruse/recordings/{id}");
    assert_eq!(recording["status"], "recording");
    assert!(recording["fileName"].as_str().unwrap().starts_with("my_demo_"), "{recording}");
    desktop.delete(&item).await.expect_error(409, "RECORDING_STILL_ACTIVE");
    desktop.get(&format!("{item}/download")).await.expect_error(409, "RECORDING_STILL_ACTIVE");
    let canvas = Canvas::open(0x2288cc);
    eventually("the recording exceeds 1.5 seconds", async || {
        desktop.get(&item).await.expect(200).json()["durationSeconds"].as_f64().unwrap() > 1.5
    })
    .await;
    drop(canvas);

    let stopped = desktop.post_ok("recordings/stop", json!({ "id": id })).await;
    assert_eq!(stopped["status"], "completed", "{stopped}");
    assert!(stopped["sizeBytes"].as_u64().unwrap() > 1000 && stopped["endTime"].is_string());
    assert_eq!(desktop.get_ok("recordings").await["recordings"], json!([stopped]));
    desktop.post("/computeruse/recordings/stop", json!({ "id": id })).await.expect_error(400, "BAD_REQUEST");
    let video = desktop.get(&format!("{item}/download")).await.expect(200);
    let copy = desktop.dir.path().join("film.mp4");
    std::fs::write(&copy, video.bytes()).unwrap();
    let probed = std::process::Command::new("ffprobe")
        .args([
            "-v",
            "error",
            "-show_entries",
            "stream=codec_name,width,height:format=duration",
            "-of",
            "json",
        ])
        .arg(&copy)
        .output()
        .unwrap();
    assert!(probed.status.success(), "{}", String::from_utf8_lossy(&probed.stderr));
    let probed: Value = serde_json::from_slice(&probed.stdout).unwrap();
    let stream = &probed["streams"][0];
    assert_eq!(
        (&stream["codec_name"], &stream["width"], &stream["height"]),
        (&json!("h264"), &json!(1024), &json!(768))
    );
    let seconds: f64 = probed["format"]["duration"].as_str().unwrap().parse().unwrap();
    assert!(seconds > 0.5, "{seconds} of {stopped}");

    desktop.delete(&item).await.expect(204);
    assert!(!Path::new(stopped["filePath"].as_str().unwrap()).exists());
    for response in [
        desktop.delete(&item).await,
        desktop.get(&item).await,
        desktop.get(&format!("{item}/download")).await,
    ] {
        response.expect_error(404, "NOT_FOUND");
    }
    desktop.post("/computeruse/recordings/stop", json!({ "id": id })).await.expect_error(404, "NOT_FOUND");
    desktop.post("/computeruse/recordings/stop", json!({})).await.expect_error(400, "INVALID_REQUEST_BODY");
    start(json!({ "label": "x".repeat(101) })).await.expect_error(400, "BAD_REQUEST");
    start(json!({ "label": "a\nb" })).await.expect_error(400, "BAD_REQUEST");

    start(json!({})).await.expect(201);
    start(json!({})).await.expect(201);
    start(json!({})).await.expect_error(409, "CONFLICT");
    desktop.post_ok("stop", json!({})).await;
    let recordings = desktop.get_ok("recordings").await;
    let statuses: Vec<_> =
        recordings["recordings"].as_array().unwrap().iter().map(|item| &item["status"]).collect();
    assert_eq!(
        statuses,
        ["completed", "completed"],
        "stopping the desktop finishes recordings: {recordings}"
    );
}

#[tokio::test]
#[ignore = "deploy/test.sh desktop"]
async fn invalid_desktop_requests_are_rejected() {
    let desktop = TestDesktop::started().await;
    let expect_bad_request = async |route: &str, body: Value| {
        let response = desktop.post(&format!("/computeruse/{route}"), body.clone()).await;
        assert_eq!(response.status, 400, "{route} {body}: {}", response.text());
        assert!(response.json()["message"].as_str().unwrap().len() > 10, "{route} {body}");
    };

    for body in [
        json!({}),
        json!({ "x": 1 }),
        json!({ "x": -1, "y": 0 }),
        json!({ "x": 5000, "y": 0 }),
        json!({ "x": 1.5, "y": 2 }),
        json!({ "x": "1", "y": 2 }),
        json!({ "x": 99999999999_u64, "y": 2 }),
    ] {
        expect_bad_request("mouse/move", body).await;
    }
    for body in [
        json!({ "x": 1 }),
        json!({ "button": "odd" }),
        json!({ "clicks": 0 }),
        json!({ "clicks": 11 }),
        json!({ "modifiers": ["a"] }),
        json!({ "modifiers": ["odd"] }),
        json!({ "x": 1024, "y": 767 }),
    ] {
        expect_bad_request("mouse/click", body).await;
    }
    expect_bad_request("mouse/drag", json!({ "startX": 1, "startY": 1, "endX": 1 })).await;
    expect_bad_request("mouse/drag", json!({ "startX": 1, "startY": 1, "endX": 1, "endY": 9999 })).await;
    expect_bad_request("mouse/scroll", json!({ "x": 1, "y": 1 })).await;
    expect_bad_request("mouse/scroll", json!({ "x": 1, "y": 1, "direction": "odd" })).await;
    expect_bad_request("mouse/scroll", json!({ "x": 1, "y": 1, "direction": "up", "amount": -1 })).await;
    expect_bad_request("mouse/scroll", json!({ "x": 1, "y": 1, "direction": "up", "amount": 101 })).await;
    expect_bad_request("mouse/down", json!({ "button": 1 })).await;
    expect_bad_request("mouse/up", json!({ "y": 1 })).await;
    expect_bad_request("keyboard/type", json!({})).await;
    expect_bad_request("keyboard/type", json!({ "text": "\u{0}" })).await;
    expect_bad_request("keyboard/type", json!({ "text": "x".repeat(20_001) })).await;
    expect_bad_request("keyboard/type", json!({ "text": "xyz", "delay": 4_000_000_000_u64 })).await;
    expect_bad_request("keyboard/key", json!({})).await;
    expect_bad_request("keyboard/key", json!({ "key": "odd" })).await;
    expect_bad_request("keyboard/key", json!({ "key": "a", "modifiers": ["tab"] })).await;
    for keys in ["", "ctrl+", "ctrl+odd", "+c"] {
        expect_bad_request("keyboard/hotkey", json!({ "keys": keys })).await;
    }
    expect_bad_request("keyboard/hotkey", json!({})).await;
    expect_bad_request("keyboard/down", json!({ "key": "" })).await;
    expect_bad_request("keyboard/up", json!({})).await;
    for query in [
        "region",
        "region?x=0&y=0&width=0&height=5",
        "region?x=0&y=0&width=1025&height=5",
        "region?x=-1&y=0&width=5&height=5",
        "region?x=a&y=0&width=5&height=5",
        "region?x=2147483647&y=0&width=2147483647&height=5",
        "compressed?format=odd",
        "compressed?quality=101",
        "compressed?quality=-1",
        "compressed?scale=0",
        "compressed?scale=2",
        "compressed?scale=NaN",
        "region/compressed?x=0&y=0&width=5&height=5&scale=inf",
    ] {
        let response = desktop.get(&format!("/computeruse/screenshot/{query}")).await;
        assert_eq!(response.status, 400, "{query}: {}", response.text());
    }
    desktop.get("/computeruse/screenshot?showCursor=odd").await.expect_error(400, "BAD_REQUEST");
    for endpoint in ["status", "logs", "errors"] {
        desktop
            .get(&format!("/computeruse/process/odd/{endpoint}"))
            .await
            .expect_error(404, "PROCESS_NOT_FOUND");
    }
    desktop.post("/computeruse/process/odd/restart", json!({})).await.expect_error(404, "PROCESS_NOT_FOUND");
    desktop.get("/computeruse/recordings/odd").await.expect_error(404, "NOT_FOUND");
    let raw = desktop.call(Method::POST, "/computeruse/mouse/click", Body::from("{"), &[]).await;
    raw.expect_error(400, "INVALID_REQUEST_BODY");
    // The desktop still works afterwards.
    desktop.post_ok("mouse/move", json!({ "x": 1023, "y": 767 })).await;
    desktop.screenshot("screenshot/region?x=1023&y=767&width=1&height=1").await;

    desktop.post_ok("stop", json!({})).await;
    let response = desktop.get("/computeruse/screenshot").await;
    assert!(response.text().contains("POST /computeruse/start"), "{}", response.text());
    response.expect_error(409, "CONFLICT");
    desktop.post("/computeruse/process/xvfb/restart", json!({})).await.expect_error(409, "CONFLICT");
}

/// Covers an unresponsive X server, and then one that has exited.
#[tokio::test]
#[ignore = "deploy/test.sh desktop"]
async fn x_server_failure_is_reported_and_recovered() {
    let desktop = TestDesktop::started().await;
    let pid = rustix::process::Pid::from_raw(desktop.pids().await["xvfb"] as i32).unwrap();

    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    desktop.get("/computeruse/screenshot").await.expect_error(503, "SERVICE_UNAVAILABLE");
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();

    eventually("screenshots work again", async || desktop.get("/computeruse/screenshot").await.status == 200)
        .await;
    eventually("all programs are running again", async || {
        desktop.get_ok("status").await["status"] == "active"
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn every_route_reports_missing_desktop_programs() {
    let world = World::new().await;
    world.post("/env", json!({ "set": { "PATH": "/nowhere" } })).await.expect(200);
    let check = |response: crate::world::TestResponse, code: &str| {
        let text = response.text();
        assert!(text.contains("Xvfb") && text.contains("x11vnc") && text.contains("atoll-desktop"), "{text}");
        response.expect_error(503, code);
    };

    for route in [
        "status",
        "process-status",
        "process/xvfb/status",
        "process/xvfb/logs",
        "process/xvfb/errors",
        "screenshot",
        "screenshot/region?x=0&y=0&width=5&height=5",
        "screenshot/compressed",
        "screenshot/region/compressed?x=0&y=0&width=5&height=5",
        "display/info",
        "display/windows",
        "mouse/position",
        "recordings",
        "recordings/x",
        "recordings/x/download",
    ] {
        check(world.get(&format!("/computeruse/{route}")).await, "SERVICE_UNAVAILABLE");
    }
    check(world.get("/computeruse/a11y/tree").await, "A11Y_UNAVAILABLE");
    check(world.delete("/computeruse/recordings/x").await, "SERVICE_UNAVAILABLE");
    for (route, body) in [
        ("start", json!({})),
        ("stop", json!({})),
        ("process/xvfb/restart", json!({})),
        ("mouse/move", json!({ "x": 1, "y": 1 })),
        ("mouse/click", json!({})),
        ("mouse/drag", json!({ "startX": 1, "startY": 1, "endX": 2, "endY": 2 })),
        ("mouse/scroll", json!({ "direction": "up" })),
        ("mouse/down", json!({})),
        ("mouse/up", json!({})),
        ("keyboard/type", json!({ "text": "" })),
        ("keyboard/key", json!({ "key": "a" })),
        ("keyboard/hotkey", json!({ "keys": "a" })),
        ("keyboard/down", json!({ "key": "a" })),
        ("keyboard/up", json!({ "key": "a" })),
        ("recordings/start", json!({})),
        ("recordings/stop", json!({ "id": "x" })),
    ] {
        check(world.post(&format!("/computeruse/{route}"), body).await, "SERVICE_UNAVAILABLE");
    }
    for (route, body) in [
        ("find", json!({})),
        ("node/focus", json!({ "id": "x" })),
        ("node/invoke", json!({ "id": "x" })),
        ("node/value", json!({ "id": "x" })),
    ] {
        check(world.post(&format!("/computeruse/a11y/{route}"), body).await, "A11Y_UNAVAILABLE");
    }
}

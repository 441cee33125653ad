//! Screen, mouse and keyboard tools for sandboxes with a desktop.

use http::Method;

use super::{Argument, Handler, Kind, ParamLocation, SANDBOX, Tool, optional_arg, required_arg};

const X: Argument = required_arg("x", Kind::Integer, "Pixels from the left", "x");
const Y: Argument = required_arg("y", Kind::Integer, "Pixels from the top", "y");
const WIDTH: Argument = required_arg("width", Kind::Integer, "Pixels", "width");
const HEIGHT: Argument = required_arg("height", Kind::Integer, "Pixels", "height");
const CURSOR: Argument =
    optional_arg("show_cursor", Kind::Flag, "Whether to include the mouse cursor", "showCursor");
const FORMAT: Argument = optional_arg("format", Kind::Text, "jpeg (default), png or webp", "format");
const QUALITY: Argument = optional_arg("quality", Kind::Integer, "1 to 100", "quality");
const SCALE: Argument = optional_arg(
    "scale",
    Kind::Number,
    "0.1 to 1. Divide coordinates in the screenshot by this value before clicking",
    "scale",
);
const BUTTON: Argument = optional_arg("button", Kind::Text, "left (default), right or middle", "button");
const MODIFIERS: Argument =
    optional_arg("modifiers", Kind::Texts, "Modifier keys to hold: ctrl, alt, shift, meta", "modifiers");
const NODE: Argument =
    required_arg("node_id", Kind::Text, "The element's ID, from the accessibility tree or a search", "id");
const RECORDING: Argument = required_arg("recording_id", Kind::Text, "The recording's ID", "id");

const fn get_tool(
    name: &'static str,
    description: &'static str,
    arguments: &'static [Argument],
    path: &'static str,
) -> Tool {
    Tool {
        name,
        description,
        read_only: true,
        arguments,
        handler: Handler::Toolbox(Method::GET, path, ParamLocation::Query),
    }
}

const fn post_tool(
    name: &'static str,
    description: &'static str,
    arguments: &'static [Argument],
    path: &'static str,
) -> Tool {
    Tool {
        name,
        description,
        read_only: false,
        arguments,
        handler: Handler::Toolbox(Method::POST, path, ParamLocation::Body),
    }
}

pub const TOOLS: &[Tool] = &[
    post_tool(
        "computer_use_start",
        "Starts a sandbox's desktop, which all other computer_use tools need. Its snapshot must have one, as atoll-desktop does",
        &[SANDBOX],
        "/computeruse/start",
    ),
    post_tool("computer_use_stop", "Stops a sandbox's desktop", &[SANDBOX], "/computeruse/stop"),
    get_tool(
        "computer_use_status",
        "Returns whether a sandbox's desktop is running",
        &[SANDBOX],
        "/computeruse/status",
    ),
    get_tool("computer_use_screenshot", "Takes a screenshot", &[SANDBOX, CURSOR], "/computeruse/screenshot"),
    get_tool(
        "computer_use_screenshot_region",
        "Takes a screenshot of a region. Add x and y to its coordinates before clicking",
        &[SANDBOX, X, Y, WIDTH, HEIGHT, CURSOR],
        "/computeruse/screenshot/region",
    ),
    get_tool(
        "computer_use_screenshot_compressed",
        "Takes a compressed screenshot",
        &[SANDBOX, CURSOR, FORMAT, QUALITY, SCALE],
        "/computeruse/screenshot/compressed",
    ),
    get_tool(
        "computer_use_screenshot_compressed_region",
        "Takes a compressed screenshot of a region. Add x and y to its coordinates before clicking",
        &[SANDBOX, X, Y, WIDTH, HEIGHT, CURSOR, FORMAT, QUALITY, SCALE],
        "/computeruse/screenshot/region/compressed",
    ),
    get_tool(
        "computer_use_mouse_position",
        "Returns the mouse position",
        &[SANDBOX],
        "/computeruse/mouse/position",
    ),
    post_tool("computer_use_mouse_move", "Moves the mouse", &[SANDBOX, X, Y], "/computeruse/mouse/move"),
    post_tool(
        "computer_use_mouse_click",
        "Clicks at a position",
        &[
            SANDBOX,
            X,
            Y,
            BUTTON,
            optional_arg("double", Kind::Flag, "Whether to double-click", "double"),
            MODIFIERS,
        ],
        "/computeruse/mouse/click",
    ),
    post_tool(
        "computer_use_mouse_drag",
        "Drags the mouse from one position to another",
        &[
            SANDBOX,
            required_arg("start_x", Kind::Integer, "Pixels from the left", "startX"),
            required_arg("start_y", Kind::Integer, "Pixels from the top", "startY"),
            required_arg("end_x", Kind::Integer, "Pixels from the left", "endX"),
            required_arg("end_y", Kind::Integer, "Pixels from the top", "endY"),
            BUTTON,
        ],
        "/computeruse/mouse/drag",
    ),
    post_tool(
        "computer_use_mouse_scroll",
        "Scrolls at a position",
        &[
            SANDBOX,
            X,
            Y,
            required_arg("direction", Kind::Text, "up, down, left or right", "direction"),
            optional_arg("amount", Kind::Integer, "The number of steps (default: 1)", "amount"),
        ],
        "/computeruse/mouse/scroll",
    ),
    post_tool(
        "computer_use_keyboard_type",
        "Types text",
        &[
            SANDBOX,
            required_arg("text", Kind::Text, "The text to type", "text"),
            optional_arg("delay", Kind::Integer, "Milliseconds between keys", "delay"),
        ],
        "/computeruse/keyboard/type",
    ),
    post_tool(
        "computer_use_keyboard_press",
        "Presses a key",
        &[SANDBOX, required_arg("key", Kind::Text, "A key such as enter, escape, f5 or a", "key"), MODIFIERS],
        "/computeruse/keyboard/key",
    ),
    post_tool(
        "computer_use_keyboard_hotkey",
        "Presses a key combination",
        &[SANDBOX, required_arg("keys", Kind::Text, "As ctrl+c", "keys")],
        "/computeruse/keyboard/hotkey",
    ),
    get_tool("computer_use_display_info", "Returns the screen size", &[SANDBOX], "/computeruse/display/info"),
    get_tool("computer_use_windows", "Lists the open windows", &[SANDBOX], "/computeruse/display/windows"),
    get_tool(
        "computer_use_accessibility_tree",
        "Returns the accessibility tree",
        &[
            SANDBOX,
            optional_arg("scope", Kind::Text, "focused (default), pid or all", "scope"),
            optional_arg("pid", Kind::Integer, "The process ID, if the scope is pid", "pid"),
            optional_arg("max_depth", Kind::Integer, "The maximum depth", "maxDepth"),
        ],
        "/computeruse/a11y/tree",
    ),
    post_tool(
        "computer_use_accessibility_find",
        "Finds elements in the windows, such as buttons",
        &[
            SANDBOX,
            optional_arg("scope", Kind::Text, "focused (default), pid or all", "scope"),
            optional_arg("pid", Kind::Integer, "The process ID, if the scope is pid", "pid"),
            optional_arg("role", Kind::Text, "A role such as push button, entry or link", "role"),
            optional_arg("name", Kind::Text, "The element's accessible name", "name"),
            optional_arg("name_match", Kind::Text, "exact, substring or regex", "nameMatch"),
            optional_arg("states", Kind::Texts, "States such as visible or enabled", "states"),
            optional_arg("limit", Kind::Integer, "The maximum number of results", "limit"),
        ],
        "/computeruse/a11y/find",
    ),
    post_tool(
        "computer_use_accessibility_focus",
        "Focuses an element",
        &[SANDBOX, NODE],
        "/computeruse/a11y/node/focus",
    ),
    post_tool(
        "computer_use_accessibility_invoke",
        "Activates an element, as a click would",
        &[
            SANDBOX,
            NODE,
            optional_arg(
                "action",
                Kind::Text,
                "The action (default: the element's primary action)",
                "action",
            ),
        ],
        "/computeruse/a11y/node/invoke",
    ),
    post_tool(
        "computer_use_accessibility_set_value",
        "Sets an element's value",
        &[SANDBOX, NODE, required_arg("value", Kind::Text, "The new text or number", "value")],
        "/computeruse/a11y/node/value",
    ),
    post_tool(
        "computer_use_recording_start",
        "Starts a screen recording",
        &[SANDBOX, optional_arg("label", Kind::Text, "A name for the recording", "label")],
        "/computeruse/recordings/start",
    ),
    post_tool(
        "computer_use_recording_stop",
        "Stops a screen recording",
        &[SANDBOX, RECORDING],
        "/computeruse/recordings/stop",
    ),
    get_tool(
        "computer_use_recording_list",
        "Lists a sandbox's recordings",
        &[SANDBOX],
        "/computeruse/recordings",
    ),
    Tool {
        name: "computer_use_recording_get",
        description: "Returns a recording's duration and size",
        read_only: true,
        arguments: &[SANDBOX, RECORDING],
        handler: Handler::Toolbox(Method::GET, "/computeruse/recordings/{id}", ParamLocation::Path),
    },
    Tool {
        name: "computer_use_recording_delete",
        description: "Deletes a recording",
        read_only: false,
        arguments: &[SANDBOX, RECORDING],
        handler: Handler::Toolbox(Method::DELETE, "/computeruse/recordings/{id}", ParamLocation::Path),
    },
];

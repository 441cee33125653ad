//! Screen, mouse and keyboard tools for sandboxes with a desktop.

use http::Method;

use super::{Argument, In, Kind, SANDBOX, Tool, Way, argument, needed};

const X: Argument = needed("x", Kind::Integer, "Pixels from the left", "x");
const Y: Argument = needed("y", Kind::Integer, "Pixels from the top", "y");
const WIDTH: Argument = needed("width", Kind::Integer, "Pixels", "width");
const HEIGHT: Argument = needed("height", Kind::Integer, "Pixels", "height");
const CURSOR: Argument =
    argument("show_cursor", Kind::Flag, "Whether to include the mouse cursor", "showCursor");
const FORMAT: Argument = argument("format", Kind::Text, "jpeg (default), png or webp", "format");
const QUALITY: Argument = argument("quality", Kind::Integer, "1 to 100", "quality");
const SCALE: Argument = argument(
    "scale",
    Kind::Number,
    "0.1 to 1. Divide coordinates in the screenshot by this value before clicking",
    "scale",
);
const BUTTON: Argument = argument("button", Kind::Text, "left (default), right or middle", "button");
const MODIFIERS: Argument =
    argument("modifiers", Kind::Texts, "Modifier keys to hold: ctrl, alt, shift, meta", "modifiers");
const NODE: Argument =
    needed("node_id", Kind::Text, "The element's ID, from the accessibility tree or a search", "id");
const RECORDING: Argument = needed("recording_id", Kind::Text, "The recording's ID", "id");

const fn looks(
    name: &'static str,
    about: &'static str,
    arguments: &'static [Argument],
    path: &'static str,
) -> Tool {
    Tool { name, about, only_looks: true, arguments, way: Way::Asks(Method::GET, path, In::Query) }
}

const fn does(
    name: &'static str,
    about: &'static str,
    arguments: &'static [Argument],
    path: &'static str,
) -> Tool {
    Tool { name, about, only_looks: false, arguments, way: Way::Asks(Method::POST, path, In::Body) }
}

pub const TOOLS: &[Tool] = &[
    does(
        "computer_use_start",
        "Starts a sandbox's desktop, which all other computer_use tools need. Its snapshot must have one, as atoll-desktop does",
        &[SANDBOX],
        "/computeruse/start",
    ),
    does("computer_use_stop", "Stops a sandbox's desktop", &[SANDBOX], "/computeruse/stop"),
    looks(
        "computer_use_status",
        "Returns whether a sandbox's desktop is running",
        &[SANDBOX],
        "/computeruse/status",
    ),
    looks("computer_use_screenshot", "Takes a screenshot", &[SANDBOX, CURSOR], "/computeruse/screenshot"),
    looks(
        "computer_use_screenshot_region",
        "Takes a screenshot of a region. Add x and y to its coordinates before clicking",
        &[SANDBOX, X, Y, WIDTH, HEIGHT, CURSOR],
        "/computeruse/screenshot/region",
    ),
    looks(
        "computer_use_screenshot_compressed",
        "Takes a compressed screenshot",
        &[SANDBOX, CURSOR, FORMAT, QUALITY, SCALE],
        "/computeruse/screenshot/compressed",
    ),
    looks(
        "computer_use_screenshot_compressed_region",
        "Takes a compressed screenshot of a region. Add x and y to its coordinates before clicking",
        &[SANDBOX, X, Y, WIDTH, HEIGHT, CURSOR, FORMAT, QUALITY, SCALE],
        "/computeruse/screenshot/region/compressed",
    ),
    looks(
        "computer_use_mouse_position",
        "Returns the mouse position",
        &[SANDBOX],
        "/computeruse/mouse/position",
    ),
    does("computer_use_mouse_move", "Moves the mouse", &[SANDBOX, X, Y], "/computeruse/mouse/move"),
    does(
        "computer_use_mouse_click",
        "Clicks at a position",
        &[
            SANDBOX,
            X,
            Y,
            BUTTON,
            argument("double", Kind::Flag, "Whether to double-click", "double"),
            MODIFIERS,
        ],
        "/computeruse/mouse/click",
    ),
    does(
        "computer_use_mouse_drag",
        "Drags the mouse from one position to another",
        &[
            SANDBOX,
            needed("start_x", Kind::Integer, "Pixels from the left", "startX"),
            needed("start_y", Kind::Integer, "Pixels from the top", "startY"),
            needed("end_x", Kind::Integer, "Pixels from the left", "endX"),
            needed("end_y", Kind::Integer, "Pixels from the top", "endY"),
            BUTTON,
        ],
        "/computeruse/mouse/drag",
    ),
    does(
        "computer_use_mouse_scroll",
        "Scrolls at a position",
        &[
            SANDBOX,
            X,
            Y,
            needed("direction", Kind::Text, "up, down, left or right", "direction"),
            argument("amount", Kind::Integer, "The number of steps (default: 1)", "amount"),
        ],
        "/computeruse/mouse/scroll",
    ),
    does(
        "computer_use_keyboard_type",
        "Types text",
        &[
            SANDBOX,
            needed("text", Kind::Text, "The text to type", "text"),
            argument("delay", Kind::Integer, "Milliseconds between keys", "delay"),
        ],
        "/computeruse/keyboard/type",
    ),
    does(
        "computer_use_keyboard_press",
        "Presses a key",
        &[SANDBOX, needed("key", Kind::Text, "A key such as enter, escape, f5 or a", "key"), MODIFIERS],
        "/computeruse/keyboard/key",
    ),
    does(
        "computer_use_keyboard_hotkey",
        "Presses a key combination",
        &[SANDBOX, needed("keys", Kind::Text, "As ctrl+c", "keys")],
        "/computeruse/keyboard/hotkey",
    ),
    looks("computer_use_display_info", "Returns the screen size", &[SANDBOX], "/computeruse/display/info"),
    looks("computer_use_windows", "Lists the open windows", &[SANDBOX], "/computeruse/display/windows"),
    looks(
        "computer_use_accessibility_tree",
        "Returns the accessibility tree",
        &[
            SANDBOX,
            argument("scope", Kind::Text, "focused (default), pid or all", "scope"),
            argument("pid", Kind::Integer, "The process ID, if the scope is pid", "pid"),
            argument("max_depth", Kind::Integer, "The maximum depth", "maxDepth"),
        ],
        "/computeruse/a11y/tree",
    ),
    does(
        "computer_use_accessibility_find",
        "Finds elements in the windows, such as buttons",
        &[
            SANDBOX,
            argument("scope", Kind::Text, "focused (default), pid or all", "scope"),
            argument("pid", Kind::Integer, "The process ID, if the scope is pid", "pid"),
            argument("role", Kind::Text, "A role such as push button, entry or link", "role"),
            argument("name", Kind::Text, "The element's accessible name", "name"),
            argument("name_match", Kind::Text, "exact, substring or regex", "nameMatch"),
            argument("states", Kind::Texts, "States such as visible or enabled", "states"),
            argument("limit", Kind::Integer, "The maximum number of results", "limit"),
        ],
        "/computeruse/a11y/find",
    ),
    does(
        "computer_use_accessibility_focus",
        "Focuses an element",
        &[SANDBOX, NODE],
        "/computeruse/a11y/node/focus",
    ),
    does(
        "computer_use_accessibility_invoke",
        "Activates an element, as a click would",
        &[
            SANDBOX,
            NODE,
            argument("action", Kind::Text, "The action (default: the element's primary action)", "action"),
        ],
        "/computeruse/a11y/node/invoke",
    ),
    does(
        "computer_use_accessibility_set_value",
        "Sets an element's value",
        &[SANDBOX, NODE, needed("value", Kind::Text, "The new text or number", "value")],
        "/computeruse/a11y/node/value",
    ),
    does(
        "computer_use_recording_start",
        "Starts a screen recording",
        &[SANDBOX, argument("label", Kind::Text, "A name for the recording", "label")],
        "/computeruse/recordings/start",
    ),
    does(
        "computer_use_recording_stop",
        "Stops a screen recording",
        &[SANDBOX, RECORDING],
        "/computeruse/recordings/stop",
    ),
    looks(
        "computer_use_recording_list",
        "Lists a sandbox's recordings",
        &[SANDBOX],
        "/computeruse/recordings",
    ),
    Tool {
        name: "computer_use_recording_get",
        about: "Returns a recording's duration and size",
        only_looks: true,
        arguments: &[SANDBOX, RECORDING],
        way: Way::Asks(Method::GET, "/computeruse/recordings/{id}", In::Path),
    },
    Tool {
        name: "computer_use_recording_delete",
        about: "Deletes a recording",
        only_looks: false,
        arguments: &[SANDBOX, RECORDING],
        way: Way::Asks(Method::DELETE, "/computeruse/recordings/{id}", In::Path),
    },
];

//! Tool definitions. Most tools are declarative and map to a single toolbox request. The others have handler
//! functions in `custom`.

use std::future::Future;
use std::pin::Pin;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use rmcp::model::{ContentBlock, JsonObject, ToolAnnotations};
use serde_json::{Map, Value, json};

use crate::cluster::{Cluster, Failure, Reply, Sends, escaped};

mod background;
mod desktop;
mod own;

/// The limit on text returned to a model. Longer text keeps its start and its end, where errors usually
/// appear.
const TEXT_BYTES_MAX: usize = 64 * 1024;

pub struct Tool {
    name: &'static str,
    about: &'static str,
    only_looks: bool,
    arguments: &'static [Argument],
    way: Way,
}

#[derive(Clone, Copy)]
pub struct Argument {
    name: &'static str,
    kind: Kind,
    about: &'static str,
    is_required: bool,
    /// The parameter name in the toolbox request.
    sent_as: &'static str,
}

#[derive(Clone, Copy)]
enum Kind {
    Text,
    Integer,
    Number,
    Flag,
    Texts,
    Object,
    Objects,
}

impl Kind {
    fn schema(self) -> Value {
        match self {
            Kind::Text => json!({ "type": "string" }),
            Kind::Integer => json!({ "type": "integer" }),
            Kind::Number => json!({ "type": "number" }),
            Kind::Flag => json!({ "type": "boolean" }),
            Kind::Texts => json!({ "type": "array", "items": { "type": "string" } }),
            Kind::Object => json!({ "type": "object" }),
            Kind::Objects => json!({ "type": "array", "items": { "type": "object" } }),
        }
    }

    /// Coerces a value to this type, because models sometimes send `"3"` or `3.0` for 3. Other values pass
    /// through for the toolbox to reject.
    fn read(self, given: &Value) -> Value {
        let parsed = || serde_json::from_str::<Value>(given.as_str()?).ok();
        let read = match self {
            Kind::Text => (given.is_number() || given.is_boolean()).then(|| given.to_string().into()),
            Kind::Texts => None,
            Kind::Object => parsed().filter(Value::is_object),
            Kind::Objects => parsed().filter(Value::is_array),
            Kind::Flag => parsed().filter(Value::is_boolean),
            Kind::Number => parsed().filter(Value::is_number),
            Kind::Integer => {
                let number = parsed().unwrap_or_else(|| given.clone());
                let whole = number.as_f64().filter(|number| number.fract() == 0.0 && number.abs() < 1e15);
                whole.map(|number| (number as i64).into())
            }
        };
        read.unwrap_or_else(|| given.clone())
    }
}

type Doing<'a> = Pin<Box<dyn Future<Output = Result<Vec<ContentBlock>, Failure>> + Send + 'a>>;

enum Way {
    /// One request to the toolbox of the sandbox `id`.
    Asks(Method, &'static str, In),
    Own(for<'a> fn(&'a Cluster, &'a Arguments) -> Doing<'a>),
}

/// Where the arguments go in the toolbox request.
#[derive(Clone, Copy)]
enum In {
    Query,
    Body,
    /// A single argument replaces `{id}` in the path.
    Path,
}

pub struct Arguments(JsonObject);

impl Arguments {
    fn text(&self, name: &str) -> Result<&str, Failure> {
        let given = self.0.get(name).and_then(Value::as_str);
        given.ok_or_else(|| Failure::Other(format!("{name} is missing, or is not a string")))
    }

    fn optional(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str().filter(|text| !text.is_empty())
    }

    fn integer(&self, name: &str) -> Result<Option<i64>, Failure> {
        let Some(given) = self.0.get(name).filter(|given| !given.is_null()) else { return Ok(None) };
        let read = Kind::Integer.read(given).as_i64();
        read.map(Some).ok_or_else(|| Failure::Other(format!("{name} must be an integer, not {given}")))
    }

    fn flag(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|given| Kind::Flag.read(given) == true)
    }
}

const fn argument(name: &'static str, kind: Kind, about: &'static str, sent_as: &'static str) -> Argument {
    Argument { name, kind, about, is_required: false, sent_as }
}

const fn needed(name: &'static str, kind: Kind, about: &'static str, sent_as: &'static str) -> Argument {
    Argument { name, kind, about, is_required: true, sent_as }
}

const SANDBOX: Argument = needed("id", Kind::Text, "The sandbox's ID or name", "");

pub fn all() -> impl Iterator<Item = &'static Tool> {
    own::TOOLS.iter().chain(background::TOOLS).chain(FILES).chain(desktop::TOOLS)
}

pub fn find(name: &str) -> Option<&'static Tool> {
    all().find(|tool| tool.name == name)
}

impl Tool {
    pub fn described(&self) -> rmcp::model::Tool {
        let properties: Map<String, Value> = self
            .arguments
            .iter()
            .map(|argument| {
                let mut schema = argument.kind.schema();
                schema["description"] = argument.about.into();
                (argument.name.to_owned(), schema)
            })
            .collect();
        let required = self.arguments.iter().filter(|argument| argument.is_required);
        let required: Vec<&str> = required.map(|argument| argument.name).collect();
        let mut schema = JsonObject::new();
        schema.insert("type".to_owned(), "object".into());
        schema.insert("properties".to_owned(), properties.into());
        schema.insert("required".to_owned(), required.into());
        rmcp::model::Tool::new(self.name, self.about, schema)
            .with_annotations(ToolAnnotations::new().read_only(self.only_looks))
    }

    /// Normalizes argument names, because models confuse `file_path` with `filePath`. Unknown arguments are
    /// dropped.
    pub fn read(&self, given: JsonObject) -> Arguments {
        let letters = |name: &str| name.replace('_', "").to_lowercase();
        let named = |(name, value): (String, Value)| {
            let argument = self.arguments.iter().find(|argument| letters(argument.name) == letters(&name))?;
            Some((argument.name.to_owned(), argument.kind.read(&value)))
        };
        Arguments(given.into_iter().filter_map(named).collect())
    }

    pub async fn call(&self, cluster: &Cluster, arguments: &Arguments) -> Result<Vec<ContentBlock>, Failure> {
        let is_there =
            |argument: &&Argument| arguments.0.get(argument.name).is_some_and(|given| !given.is_null());
        if let Some(missing) =
            self.arguments.iter().find(|argument| argument.is_required && !is_there(argument))
        {
            return Err(Failure::Other(format!("{} needs {}: {}", self.name, missing.name, missing.about)));
        }
        match &self.way {
            Way::Own(function) => function(cluster, arguments).await,
            Way::Asks(method, path, place) => {
                let sent = self.arguments.iter().filter(|argument| !argument.sent_as.is_empty());
                let sent = sent
                    .filter(is_there)
                    .map(|argument| (argument.sent_as, arguments.0[argument.name].clone()));
                let mut path = (*path).to_owned();
                let sends = match place {
                    In::Path => {
                        let given: String = sent.map(|(_, given)| plain(&given)).collect();
                        path = path.replace("{id}", &escaped(&given));
                        Sends::Nothing
                    }
                    In::Query => {
                        Sends::Query(sent.map(|(name, given)| (name.to_owned(), plain(&given))).collect())
                    }
                    In::Body => Sends::Json(
                        sent.map(|(name, given)| (name.to_owned(), given)).collect::<Map<_, _>>().into(),
                    ),
                };
                let reply = cluster.toolbox(arguments.text("id")?, method.clone(), &path, sends).await?;
                shown(&reply)
            }
        }
    }
}

fn plain(given: &Value) -> String {
    given.as_str().map_or_else(|| given.to_string(), str::to_owned)
}

/// Converts a toolbox response into text or image content.
fn shown(reply: &Reply) -> Result<Vec<ContentBlock>, Failure> {
    let mut answer = reply.json()?;
    if answer.as_array().into_iter().flatten().any(|part| part["success"] == false) {
        return Err(Failure::Other(answer.to_string()));
    }
    if reply.is_cut {
        return Ok(vec![
            text(answer.to_string()),
            text("There is more: look in a smaller folder.".to_owned()),
        ]);
    }
    let picture = answer.as_object_mut().and_then(|answer| answer.remove("screenshot"));
    if let Some(Value::String(picture)) = picture {
        return Ok(vec![image(picture), text(answer.to_string())]);
    }
    Ok(vec![text(if answer.is_null() { "done".to_owned() } else { answer.to_string() })])
}

fn text(text: String) -> ContentBlock {
    if text.len() <= TEXT_BYTES_MAX {
        return ContentBlock::text(text);
    }
    let (half, whole) = (TEXT_BYTES_MAX / 2, text.len());
    let is_boundary = |at: &usize| text.is_char_boundary(*at);
    let first = (0..=half).rev().find(is_boundary).unwrap_or(0);
    let last = (whole - half..=whole).find(is_boundary).unwrap_or(whole);
    let (beginning, left_out, end) = (&text[..first], last - first, &text[last..]);
    ContentBlock::text(format!("{beginning}\n[… {left_out} bytes left out …]\n{end}"))
}

/// `encoded` is base64.
fn image(encoded: String) -> ContentBlock {
    let media_type = match encoded.as_bytes() {
        [b'/', b'9', b'j', b'/', ..] => "image/jpeg",
        [b'U', b'k', b'l', b'G', b'R', ..] => "image/webp",
        _ => "image/png",
    };
    ContentBlock::image(encoded, media_type)
}

fn image_of(bytes: &[u8]) -> ContentBlock {
    image(STANDARD.encode(bytes))
}

const PATH: Argument = needed(
    "path",
    Kind::Text,
    "An absolute path, or one relative to the sandbox's working directory",
    "path",
);
const FILE_PATH: Argument = needed(
    "filePath",
    Kind::Text,
    "An absolute path, or one relative to the sandbox's working directory",
    "path",
);

const FILES: &[Tool] = &[
    Tool {
        name: "create_folder",
        about: "Creates a directory in a sandbox, including its parents",
        only_looks: false,
        arguments: &[
            SANDBOX,
            needed("folderPath", Kind::Text, "The path of the new directory", "path"),
            argument("mode", Kind::Text, "The permissions (default: 0755)", "mode"),
        ],
        way: Way::Asks(Method::POST, "/files/folder", In::Query),
    },
    Tool {
        name: "delete_file",
        about: "Deletes a file or directory in a sandbox",
        only_looks: false,
        arguments: &[
            SANDBOX,
            FILE_PATH,
            argument("recursive", Kind::Flag, "Required to delete a directory", "recursive"),
        ],
        way: Way::Asks(Method::DELETE, "/files", In::Query),
    },
    Tool {
        name: "get_file_info",
        about: "Returns the size, owner and permissions of a file in a sandbox",
        only_looks: true,
        arguments: &[SANDBOX, FILE_PATH],
        way: Way::Asks(Method::GET, "/files/info", In::Query),
    },
    Tool {
        name: "list_files",
        about: "Lists a directory in a sandbox",
        only_looks: true,
        arguments: &[
            SANDBOX,
            argument("path", Kind::Text, "The directory (default: the working directory)", "path"),
        ],
        way: Way::Asks(Method::GET, "/files", In::Query),
    },
    Tool {
        name: "move_file",
        about: "Moves or renames a file or directory in a sandbox",
        only_looks: false,
        arguments: &[
            SANDBOX,
            needed("sourcePath", Kind::Text, "The source path", "source"),
            needed("destPath", Kind::Text, "The destination path, including the new name", "destination"),
        ],
        way: Way::Asks(Method::POST, "/files/move", In::Query),
    },
    Tool {
        name: "search_files",
        about: "Searches the contents of a sandbox's files",
        only_looks: true,
        arguments: &[SANDBOX, PATH, needed("pattern", Kind::Text, "The text to look for", "pattern")],
        way: Way::Asks(Method::GET, "/files/find", In::Query),
    },
    Tool {
        name: "replace_in_files",
        about: "Replaces text in a sandbox's files. Files without a match are left unchanged",
        only_looks: false,
        arguments: &[
            SANDBOX,
            needed("files", Kind::Texts, "Paths of the files", "files"),
            needed("pattern", Kind::Text, "The text to replace", "pattern"),
            needed("newValue", Kind::Text, "The replacement text", "newValue"),
        ],
        way: Way::Asks(Method::POST, "/files/replace", In::Body),
    },
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The tools of the Daytona CLI's MCP server, whose names agents already know.
    const KNOWN: &str = "create_sandbox destroy_sandbox execute_command file_upload file_download create_folder delete_file get_file_info list_files \
        move_file git_clone preview_link computer_use_start computer_use_stop computer_use_status computer_use_screenshot computer_use_screenshot_region \
        computer_use_screenshot_compressed computer_use_screenshot_compressed_region computer_use_mouse_position computer_use_mouse_move \
        computer_use_mouse_click computer_use_mouse_drag computer_use_mouse_scroll computer_use_keyboard_type computer_use_keyboard_press \
        computer_use_keyboard_hotkey computer_use_display_info computer_use_windows computer_use_accessibility_tree computer_use_accessibility_find \
        computer_use_accessibility_focus computer_use_accessibility_invoke computer_use_accessibility_set_value computer_use_recording_start \
        computer_use_recording_stop computer_use_recording_list computer_use_recording_get computer_use_recording_delete";

    #[test]
    fn every_tool_of_the_public_command_line_is_here() {
        let names: Vec<_> = all().map(|tool| tool.name).collect();
        let unique: BTreeSet<_> = names.iter().copied().collect();

        assert_eq!(unique.len(), names.len(), "tool names must be unique");
        let missing: Vec<_> = KNOWN.split_whitespace().filter(|name| !unique.contains(name)).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }

    #[test]
    fn of_long_texts_the_beginning_and_the_end_are_shown() {
        let long = format!("begins{}ends", "é".repeat(TEXT_BYTES_MAX));
        let ContentBlock::Text(short) = text(long) else { panic!("expected text content") };

        assert!(short.text.len() < TEXT_BYTES_MAX + 100, "{}", short.text.len());
        assert!(short.text.starts_with("beginsé") && short.text.ends_with("éends"));
        assert!(short.text.contains("bytes left out"));
    }

    #[test]
    fn numbers_may_come_as_models_write_them() {
        for (kind, given, read) in [
            (Kind::Integer, json!("3"), json!(3)),
            (Kind::Integer, json!(3.0), json!(3)),
            (Kind::Integer, json!(-3), json!(-3)),
            (Kind::Integer, json!("3 or so"), json!("3 or so")),
            (Kind::Integer, json!(3.5), json!(3.5)),
            (Kind::Number, json!("0.5"), json!(0.5)),
            (Kind::Flag, json!("true"), json!(true)),
            (Kind::Text, json!("3"), json!("3")),
            (Kind::Text, json!(3), json!("3")),
        ] {
            assert_eq!(kind.read(&given), read, "{given}");
        }
    }
}

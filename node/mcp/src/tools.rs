//! Tool definitions. Most tools are declarative and map to a single toolbox request. The others have handler
//! functions in `custom`.

use std::future::Future;
use std::pin::Pin;

use atoll_api::restrictions::{is_restriction, is_same_field};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use rmcp::model::{ContentBlock, JsonObject, ToolAnnotations};
use serde_json::{Map, Value, json};

use crate::cluster::{Cluster, Payload, Reply, ToolError, encode_segment};

mod background;
mod checkpoints;
mod custom;
mod desktop;
mod services;

/// The limit on text returned to a model. Longer text keeps its start and its end, where errors usually
/// appear.
const TEXT_BYTES_MAX: usize = 64 * 1024;

pub struct Tool {
    name: &'static str,
    description: &'static str,
    read_only: bool,
    arguments: &'static [Argument],
    handler: Handler,
}

#[derive(Clone, Copy)]
pub struct Argument {
    name: &'static str,
    kind: Kind,
    description: &'static str,
    is_required: bool,
    /// The parameter name in the toolbox request.
    param_name: &'static str,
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
    fn coerce(self, input: &Value) -> Value {
        let parsed = || serde_json::from_str::<Value>(input.as_str()?).ok();
        let coerced = match self {
            Kind::Text => (input.is_number() || input.is_boolean()).then(|| input.to_string().into()),
            Kind::Texts => None,
            Kind::Object => parsed().filter(Value::is_object),
            Kind::Objects => parsed().filter(Value::is_array),
            Kind::Flag => parsed().filter(Value::is_boolean),
            Kind::Number => parsed().filter(Value::is_number),
            Kind::Integer => {
                let number = parsed().unwrap_or_else(|| input.clone());
                let whole = number.as_f64().filter(|number| number.fract() == 0.0 && number.abs() < 1e15);
                whole.map(|number| (number as i64).into())
            }
        };
        coerced.unwrap_or_else(|| input.clone())
    }
}

type ToolFuture<'a> = Pin<Box<dyn Future<Output = Result<Vec<ContentBlock>, ToolError>> + Send + 'a>>;

enum Handler {
    /// One request to the toolbox of the sandbox `id`.
    Toolbox(Method, &'static str, ParamLocation),
    Custom(for<'a> fn(&'a Cluster, &'a Arguments) -> ToolFuture<'a>),
}

/// Where the arguments go in the toolbox request.
#[derive(Clone, Copy)]
enum ParamLocation {
    Query,
    Body,
    /// A single argument replaces `{id}` in the path.
    Path,
}

pub struct Arguments(JsonObject);

impl Arguments {
    fn text(&self, name: &str) -> Result<&str, ToolError> {
        let input = self.0.get(name).and_then(Value::as_str);
        input.ok_or_else(|| ToolError::Other(format!("{name} is missing, or is not a string")))
    }

    fn optional(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str().filter(|text| !text.is_empty())
    }

    fn integer(&self, name: &str) -> Result<Option<i64>, ToolError> {
        let Some(input) = self.0.get(name).filter(|input| !input.is_null()) else { return Ok(None) };
        let coerced = Kind::Integer.coerce(input).as_i64();
        coerced.map(Some).ok_or_else(|| ToolError::Other(format!("{name} must be an integer, not {input}")))
    }

    fn flag(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|input| Kind::Flag.coerce(input) == true)
    }
}

const fn optional_arg(
    name: &'static str,
    kind: Kind,
    description: &'static str,
    param_name: &'static str,
) -> Argument {
    Argument { name, kind, description, is_required: false, param_name }
}

const fn required_arg(
    name: &'static str,
    kind: Kind,
    description: &'static str,
    param_name: &'static str,
) -> Argument {
    Argument { name, kind, description, is_required: true, param_name }
}

const SANDBOX: Argument = required_arg("id", Kind::Text, "The sandbox's ID or name", "");

pub fn all() -> impl Iterator<Item = &'static Tool> {
    custom::TOOLS
        .iter()
        .chain(background::TOOLS)
        .chain(services::TOOLS)
        .chain(FILES)
        .chain(checkpoints::TOOLS)
        .chain(desktop::TOOLS)
}

pub fn find(name: &str) -> Option<&'static Tool> {
    all().find(|tool| tool.name == name)
}

impl Tool {
    pub fn definition(&self) -> rmcp::model::Tool {
        let properties: Map<String, Value> = self
            .arguments
            .iter()
            .map(|argument| {
                let mut schema = argument.kind.schema();
                schema["description"] = argument.description.into();
                (argument.name.to_owned(), schema)
            })
            .collect();
        let required = self.arguments.iter().filter(|argument| argument.is_required);
        let required: Vec<&str> = required.map(|argument| argument.name).collect();
        let mut schema = JsonObject::new();
        schema.insert("type".to_owned(), "object".into());
        schema.insert("properties".to_owned(), properties.into());
        schema.insert("required".to_owned(), required.into());
        rmcp::model::Tool::new(self.name, self.description, schema)
            .with_annotations(ToolAnnotations::new().read_only(self.read_only))
    }

    /// Normalizes argument names, because models confuse `file_path` with `filePath`. Unknown arguments are
    /// dropped, unless they would restrict access.
    pub fn parse_arguments(&self, input: JsonObject) -> Result<Arguments, ToolError> {
        let mut arguments = JsonObject::new();
        for (name, value) in input {
            match self.arguments.iter().find(|argument| is_same_field(argument.name, &name)) {
                Some(argument) => {
                    arguments.insert(argument.name.to_owned(), argument.kind.coerce(&value));
                }
                None if is_restriction(&name) && !value.is_null() => {
                    return Err(ToolError::Other(format!(
                        "{} has no argument {name}, so that restriction would not apply; use the arguments in its schema",
                        self.name
                    )));
                }
                None => {}
            }
        }
        Ok(Arguments(arguments))
    }

    pub async fn call(
        &self,
        cluster: &Cluster,
        arguments: &Arguments,
    ) -> Result<Vec<ContentBlock>, ToolError> {
        let is_present =
            |argument: &&Argument| arguments.0.get(argument.name).is_some_and(|input| !input.is_null());
        if let Some(missing) =
            self.arguments.iter().find(|argument| argument.is_required && !is_present(argument))
        {
            return Err(ToolError::Other(format!(
                "{} needs {}: {}",
                self.name, missing.name, missing.description
            )));
        }
        match &self.handler {
            Handler::Custom(function) => function(cluster, arguments).await,
            Handler::Toolbox(method, path, location) => {
                let params = self.arguments.iter().filter(|argument| !argument.param_name.is_empty());
                let params = params
                    .filter(is_present)
                    .map(|argument| (argument.param_name, arguments.0[argument.name].clone()));
                let mut path = (*path).to_owned();
                let payload = match location {
                    ParamLocation::Path => {
                        let input: String = params.map(|(_, input)| to_plain_string(&input)).collect();
                        path = path.replace("{id}", &encode_segment(&input));
                        Payload::Empty
                    }
                    ParamLocation::Query => Payload::Query(
                        params.map(|(name, input)| (name.to_owned(), to_plain_string(&input))).collect(),
                    ),
                    ParamLocation::Body => Payload::Json(
                        params.map(|(name, input)| (name.to_owned(), input)).collect::<Map<_, _>>().into(),
                    ),
                };
                let reply = cluster.toolbox(arguments.text("id")?, method.clone(), &path, payload).await?;
                to_content(&reply)
            }
        }
    }
}

fn to_plain_string(input: &Value) -> String {
    input.as_str().map_or_else(|| input.to_string(), str::to_owned)
}

/// Converts a toolbox response into text or image content.
fn to_content(reply: &Reply) -> Result<Vec<ContentBlock>, ToolError> {
    let mut response = reply.json()?;
    if response.as_array().into_iter().flatten().any(|part| part["success"] == false) {
        return Err(ToolError::Other(response.to_string()));
    }
    if reply.is_truncated {
        return Ok(vec![
            text(response.to_string()),
            text("The results are truncated. Try a subdirectory.".to_owned()),
        ]);
    }
    let screenshot = response.as_object_mut().and_then(|response| response.remove("screenshot"));
    if let Some(Value::String(screenshot)) = screenshot {
        return Ok(vec![image(screenshot), text(response.to_string())]);
    }
    Ok(vec![text(if response.is_null() { "done".to_owned() } else { response.to_string() })])
}

fn text(text: String) -> ContentBlock {
    if text.len() <= TEXT_BYTES_MAX {
        return ContentBlock::text(text);
    }
    let (half, len) = (TEXT_BYTES_MAX / 2, text.len());
    let is_boundary = |at: &usize| text.is_char_boundary(*at);
    let first = (0..=half).rev().find(is_boundary).unwrap_or(0);
    let last = (len - half..=len).find(is_boundary).unwrap_or(len);
    let (head, omitted, end) = (&text[..first], last - first, &text[last..]);
    ContentBlock::text(format!("{head}\n[… {omitted} bytes omitted …]\n{end}"))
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

fn image_from_bytes(bytes: &[u8]) -> ContentBlock {
    image(STANDARD.encode(bytes))
}

const PATH: Argument = required_arg(
    "path",
    Kind::Text,
    "An absolute path, or one relative to the sandbox's working directory",
    "path",
);
const FILE_PATH: Argument = required_arg(
    "filePath",
    Kind::Text,
    "An absolute path, or one relative to the sandbox's working directory",
    "path",
);

const FILES: &[Tool] = &[
    Tool {
        name: "create_folder",
        description: "Creates a directory in a sandbox, including its parents",
        read_only: false,
        arguments: &[
            SANDBOX,
            required_arg("folderPath", Kind::Text, "The path of the new directory", "path"),
            optional_arg("mode", Kind::Text, "The permissions (default: 0755)", "mode"),
        ],
        handler: Handler::Toolbox(Method::POST, "/files/folder", ParamLocation::Query),
    },
    Tool {
        name: "delete_file",
        description: "Deletes a file or directory in a sandbox",
        read_only: false,
        arguments: &[
            SANDBOX,
            FILE_PATH,
            optional_arg("recursive", Kind::Flag, "Required to delete a directory", "recursive"),
        ],
        handler: Handler::Toolbox(Method::DELETE, "/files", ParamLocation::Query),
    },
    Tool {
        name: "get_file_info",
        description: "Returns the size, owner and permissions of a file in a sandbox",
        read_only: true,
        arguments: &[SANDBOX, FILE_PATH],
        handler: Handler::Toolbox(Method::GET, "/files/info", ParamLocation::Query),
    },
    Tool {
        name: "list_files",
        description: "Lists a directory in a sandbox",
        read_only: true,
        arguments: &[
            SANDBOX,
            optional_arg("path", Kind::Text, "The directory (default: the working directory)", "path"),
        ],
        handler: Handler::Toolbox(Method::GET, "/files", ParamLocation::Query),
    },
    Tool {
        name: "move_file",
        description: "Moves or renames a file or directory in a sandbox",
        read_only: false,
        arguments: &[
            SANDBOX,
            required_arg("sourcePath", Kind::Text, "The source path", "source"),
            required_arg(
                "destPath",
                Kind::Text,
                "The destination path, including the new name",
                "destination",
            ),
        ],
        handler: Handler::Toolbox(Method::POST, "/files/move", ParamLocation::Query),
    },
    Tool {
        name: "search_files",
        description: "Searches the contents of a sandbox's files",
        read_only: true,
        arguments: &[SANDBOX, PATH, required_arg("pattern", Kind::Text, "The text to look for", "pattern")],
        handler: Handler::Toolbox(Method::GET, "/files/find", ParamLocation::Query),
    },
    Tool {
        name: "replace_in_files",
        description: "Replaces text in a sandbox's files. Files without a match are left unchanged",
        read_only: false,
        arguments: &[
            SANDBOX,
            required_arg("files", Kind::Texts, "Paths of the files", "files"),
            required_arg("pattern", Kind::Text, "The text to replace", "pattern"),
            required_arg("newValue", Kind::Text, "The replacement text", "newValue"),
        ],
        handler: Handler::Toolbox(Method::POST, "/files/replace", ParamLocation::Body),
    },
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The tools of the Daytona CLI's MCP server, whose names agents already know.
    const DAYTONA_TOOLS: &str = "create_sandbox destroy_sandbox execute_command file_upload file_download create_folder delete_file get_file_info list_files \
        move_file git_clone preview_link computer_use_start computer_use_stop computer_use_status computer_use_screenshot computer_use_screenshot_region \
        computer_use_screenshot_compressed computer_use_screenshot_compressed_region computer_use_mouse_position computer_use_mouse_move \
        computer_use_mouse_click computer_use_mouse_drag computer_use_mouse_scroll computer_use_keyboard_type computer_use_keyboard_press \
        computer_use_keyboard_hotkey computer_use_display_info computer_use_windows computer_use_accessibility_tree computer_use_accessibility_find \
        computer_use_accessibility_focus computer_use_accessibility_invoke computer_use_accessibility_set_value computer_use_recording_start \
        computer_use_recording_stop computer_use_recording_list computer_use_recording_get computer_use_recording_delete";

    #[test]
    fn unknown_restrictions_are_not_dropped() {
        let create = find("create_sandbox").unwrap();
        let parse = |input: Value| create.parse_arguments(serde_json::from_value(input).unwrap());

        let arguments = parse(json!({ "network_block_all": "true", "colour": "red" })).unwrap();
        assert_eq!(Value::from(arguments.0), json!({ "networkBlockAll": true }));
        assert!(parse(json!({ "allowInternetAccess": false })).is_err());
    }

    #[test]
    fn all_daytona_tools_exist() {
        let names: Vec<_> = all().map(|tool| tool.name).collect();
        let unique: BTreeSet<_> = names.iter().copied().collect();

        assert_eq!(unique.len(), names.len(), "tool names must be unique");
        let missing: Vec<_> =
            DAYTONA_TOOLS.split_whitespace().filter(|name| !unique.contains(name)).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }

    #[test]
    fn long_text_keeps_head_and_tail() {
        let long = format!("begins{}ends", "é".repeat(TEXT_BYTES_MAX));
        let ContentBlock::Text(short) = text(long) else { panic!("expected text content") };

        assert!(short.text.len() < TEXT_BYTES_MAX + 100, "{}", short.text.len());
        assert!(short.text.starts_with("beginsé") && short.text.ends_with("éends"));
        assert!(short.text.contains("bytes omitted"));
    }

    #[test]
    fn arguments_are_coerced() {
        for (kind, input, coerced) in [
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
            assert_eq!(kind.coerce(&input), coerced, "{input}");
        }
    }
}

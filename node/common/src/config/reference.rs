//! Generates the configuration reference from the settings, their defaults and their doc comments.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use quote::ToTokens;
use serde_json::Value;
use syn::{Attribute, Expr, Field, Item, ItemStruct, Lit, Meta};

use super::{
    BucketConfig, Capacity, CertificateConfig, Config, LoginConfig, MailConfig, RateLimits, RuntimeConfig,
    Timing, TracesConfig, WebhooksConfig,
};

/// Everything after this line of the page is generated.
const BEGIN: &str = "<!-- Generated from node/common/src/config.rs: ATOLL_UPDATE_DOCS=1 cargo test -p atoll-common configuration_page -->\n";

/// Returns the page's sections in order, each as its TOML table, type name and default values.
fn sections() -> [(&'static str, &'static str, Value); 14] {
    let minimal =
        "name='n'\nregion='r'\ndata_dir='/d'\n[listen]\nhttp='0.0.0.0:1'\nssh='0.0.0.0:2'\nmesh='0.0.0.0:3'";
    let config: Config = toml::from_str(minimal).expect("all required settings are present");
    let bucket: BucketConfig = toml::from_str("name='n'\naccess_key_id='k'\nsecret_key_file='/f'")
        .expect("all required settings are present");
    let login: LoginConfig =
        toml::from_str("issuer='i'\nclient_id='c'").expect("all required settings are present");
    let mail: MailConfig = toml::from_str("server='s'\nfrom='f'").expect("all required settings are present");
    let json = |value: serde_json::Result<Value>| value.expect("a configuration can be serialized");
    [
        ("", "Config", json(serde_json::to_value(config))),
        ("[listen]", "Listen", Value::Null),
        ("[advertise]", "Advertise", Value::Null),
        ("[runtime]", "RuntimeConfig", json(serde_json::to_value(RuntimeConfig::default()))),
        ("[runtime.registries.\"HOST\"]", "RegistryConfig", Value::Null),
        ("[capacity]", "Capacity", json(serde_json::to_value(Capacity::default()))),
        ("[timing]", "Timing", json(serde_json::to_value(Timing::default()))),
        ("[traces]", "TracesConfig", json(serde_json::to_value(TracesConfig::default()))),
        ("[certificate]", "CertificateConfig", json(serde_json::to_value(CertificateConfig::default()))),
        ("[bucket]", "BucketConfig", json(serde_json::to_value(bucket))),
        ("[login]", "LoginConfig", json(serde_json::to_value(login))),
        ("[mail]", "MailConfig", json(serde_json::to_value(mail))),
        ("[webhooks]", "WebhooksConfig", json(serde_json::to_value(WebhooksConfig::default()))),
        ("[rate_limits]", "RateLimits", json(serde_json::to_value(RateLimits::default()))),
    ]
}

fn page() -> String {
    let sources = [
        include_str!("../config.rs"),
        include_str!("addresses.rs"),
        include_str!("bucket.rs"),
        include_str!("capacity.rs"),
        include_str!("certificate.rs"),
        include_str!("users.rs"),
        include_str!("rate_limits.rs"),
        include_str!("runtime.rs"),
        include_str!("timing.rs"),
        include_str!("traces.rs"),
        include_str!("webhooks.rs"),
    ];
    let sources = sources.map(|source| syn::parse_file(source).expect("the source is valid Rust"));
    let structs: BTreeMap<String, &ItemStruct> = sources
        .iter()
        .flat_map(|source| &source.items)
        .filter_map(|item| match item {
            Item::Struct(item) => Some((item.ident.to_string(), item)),
            _ => None,
        })
        .collect();
    let tables: Vec<&str> = sections().iter().map(|(_, type_name, _)| *type_name).collect();
    let mut page = String::new();
    for (table, type_name, defaults) in sections() {
        let item = structs[type_name];
        let heading = if table.is_empty() { "Top-level settings".to_owned() } else { format!("`{table}`") };
        let _ = write!(page, "\n## {heading}\n\n");
        if !table.is_empty() && !documentation(&item.attrs).is_empty() {
            let _ = write!(page, "{}\n\n", documentation(&item.attrs));
        }
        let all_optional = has_serde_default(&item.attrs);
        for field in &item.fields {
            let name = field.ident.as_ref().expect("fields have names").to_string();
            let kind = field.ty.to_token_stream().to_string();
            // Nested tables have their own sections.
            if tables.iter().any(|table| *table == kind)
                || kind.contains("RegistryConfig")
                || kind.contains("CertificateConfig")
                || kind.contains("BucketConfig")
                || kind.contains("LoginConfig")
                || kind.contains("MailConfig")
            {
                continue;
            }
            let description = documentation(&field.attrs);
            assert!(!description.is_empty(), "{type_name}.{name} has no doc comment");
            let default = default(field, &kind, all_optional, &defaults[&name]);
            let _ = writeln!(page, "- `{name}`: {description}{default}");
        }
    }
    page
}

/// Returns the sentence that follows a description. That of an optional setting names the default itself.
fn default(field: &Field, kind: &str, all_optional: bool, value: &Value) -> String {
    match value {
        _ if !all_optional && !has_serde_default(&field.attrs) && !kind.starts_with("Option") => {
            " **Required.**".to_owned()
        }
        // Serialization skips flags that are off.
        Value::Null if kind == "bool" => " Default: `false`.".to_owned(),
        Value::Null => String::new(),
        Value::Array(values) if values.is_empty() => String::new(),
        value => format!(" Default: `{value}`."),
    }
}

fn has_serde_default(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("serde") && attribute.to_token_stream().to_string().contains("default")
    })
}

/// Returns the doc comment as one line.
fn documentation(attributes: &[Attribute]) -> String {
    let line = |attribute: &Attribute| match &attribute.meta {
        Meta::NameValue(pair) if pair.path.is_ident("doc") => match &pair.value {
            Expr::Lit(literal) => match &literal.lit {
                Lit::Str(text) => Some(text.value().trim().to_owned()),
                _ => None,
            },
            _ => None,
        },
        _ => None,
    };
    attributes.iter().filter_map(line).collect::<Vec<_>>().join(" ")
}

#[test]
fn the_configuration_page_lists_every_setting() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/configuration.md");
    let text = std::fs::read_to_string(&path).expect("the page exists");
    let (preamble, generated) = text.split_once(BEGIN).expect("the page contains the marker");
    if std::env::var_os("ATOLL_UPDATE_DOCS").is_some() {
        std::fs::write(&path, format!("{preamble}{BEGIN}{}", page())).expect("the page can be written");
        return;
    }
    assert_eq!(generated, page(), "run it with ATOLL_UPDATE_DOCS=1");
}

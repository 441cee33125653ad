//! Lists every setting and its type by probing the `Deserialize` implementation of [`Config`], so that a new setting
//! needs no registration.

use std::fmt;
use std::sync::LazyLock;

use serde::de::value::MapDeserializer;
use serde::de::{self, IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use super::Config;

/// The dotted key and the type of each setting.
pub(super) static SCHEMA: LazyLock<Vec<(String, Kind)>> = LazyLock::new(|| settings_under(&[]));

/// The type that serde asked for. It is the probe's error type, because the probe stops there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Table(&'static [&'static str]),
    Text,
    List,
    /// A number, a boolean or a map.
    Literal,
}

fn settings_under(path: &[&'static str]) -> Vec<(String, Kind)> {
    match Config::deserialize(Probe(path)).expect_err("the probe never produces a value") {
        Kind::Table(fields) => {
            fields.iter().flat_map(|field| settings_under(&[path, &[*field]].concat())).collect()
        }
        kind => vec![(path.join("."), kind)],
    }
}

/// A deserializer that follows a path of field names and reports the type at its end.
struct Probe<'a>(&'a [&'static str]);

macro_rules! report {
    ($kind:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Kind> {
            Err(Kind::$kind)
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Kind;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Kind> {
        let (field, rest) = self.0.split_first().ok_or(Kind::Table(fields))?;
        visitor.visit_map(MapDeserializer::new(std::iter::once((*field, Probe(rest)))))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Kind> {
        visitor.visit_some(self)
    }

    report!(Text: deserialize_any);
    report!(List: deserialize_seq);
    report!(Literal: deserialize_bool deserialize_map deserialize_f32 deserialize_f64);
    report!(Literal: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    report!(Literal: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    forward_to_deserialize_any! {
        char str string bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct enum identifier ignored_any
    }
}

impl IntoDeserializer<'_, Kind> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl de::Error for Kind {
    fn custom<T: fmt::Display>(_: T) -> Kind {
        Kind::Text
    }
}

impl std::error::Error for Kind {}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

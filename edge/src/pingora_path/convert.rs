//! Converts between Pingora's header types and those in `message`.

use bytes::Bytes;
use pingora::http::{HeaderNameVariant, RequestHeader, ResponseHeader};

use crate::message::fields::Fields;
use crate::message::{Request, Response};

/// The typical size of a header line.
const LINE_BYTES: usize = 48;

/// This is a macro because Pingora's request and response headers have the same methods but no common trait.
macro_rules! fields_of {
    ($header:expr) => {{
        let mut fields = Fields::with_capacity($header.headers.len(), $header.headers.len() * LINE_BYTES);
        // `map` fails only if the closure does.
        let _ = $header.map(|name, value| {
            match name {
                HeaderNameVariant::Case(name) => fields.append_named(name.as_slice(), value.as_bytes()),
                HeaderNameVariant::Titled(name) => fields.append_named(name.as_bytes(), value.as_bytes()),
            }
            Ok(())
        });
        fields
    }};
}

macro_rules! replace_fields {
    ($header:expr, $fields:expr) => {{
        let names: Vec<_> = $header.headers.keys().cloned().collect();
        for name in names.iter().rev() {
            $header.remove_header(name);
        }
        for (name, value) in $fields.iter() {
            $header.append_header(Bytes::copy_from_slice(name), value)?;
        }
    }};
}

pub fn request(header: &RequestHeader) -> Request {
    Request {
        method: header.method.clone(),
        version: header.version,
        target: header.raw_path().to_vec(),
        authority: header.uri.authority().map(|authority| authority.as_str().to_owned()),
        fields: fields_of!(header),
    }
}

pub fn change_fields(header: &mut RequestHeader, change: impl FnOnce(&mut Fields)) -> pingora::Result<()> {
    let mut fields = fields_of!(header);
    change(&mut fields);
    replace_fields!(header, fields);
    Ok(())
}

pub fn change_response(
    header: &mut ResponseHeader,
    change: impl FnOnce(&mut Response),
) -> pingora::Result<()> {
    let mut response = Response::new(header.status, fields_of!(header));
    change(&mut response);
    replace_fields!(header, response.fields);
    header.set_status(response.status)
}

pub fn response_header(response: &Response) -> pingora::Result<ResponseHeader> {
    let mut header = ResponseHeader::build(response.status, Some(response.fields.count()))?;
    replace_fields!(header, response.fields);
    Ok(header)
}

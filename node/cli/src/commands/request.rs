//! `atoll api`: sends any request to the REST API.

mod fields;
mod urls;

use std::io::{self, ErrorKind, IsTerminal, Write};

use anyhow::{Context, Result, bail, ensure};
use reqwest::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue};
use reqwest::{Method, Response, Url};
use serde::Deserialize;
use serde_json::Value;

use crate::args::RequestArgs;
use crate::client::{Client, partial};
use crate::output::print_output;
use crate::{input, terminal};

const ORGANIZATION_PLACEHOLDER: &str = "{organizationId}";
const JSON: &str = "application/json";

pub async fn run(args: RequestArgs) -> Result<()> {
    let (method, mut headers) = (method(&args)?, parse_headers(&args.headers)?);
    let fields = fields::parse(&args.raw_fields, &args.typed_fields)?;
    // Some responses, such as followed logs, never end.
    let client = Client::without_timeout(&args.api)?;
    let mut url = resolve(&client, &args.path).await?;
    let body = match &args.input {
        _ if args.input.is_none() && fields.is_empty() => None,
        None if !matches!(method, Method::GET | Method::HEAD | Method::DELETE) => {
            Some(serde_json::to_vec(&fields)?)
        }
        path => {
            fields::add_to_query(&fields, &mut url);
            // JSON must not start with a byte order mark.
            let is_text = !headers.contains_key(CONTENT_TYPE) || is_json(&headers);
            let read = |path| match is_text {
                true => input::read_text_or_stdin(path).map(String::into_bytes),
                false => input::read_bytes_or_stdin(path),
            };
            path.as_deref().map(read).transpose()?
        }
    };
    if let Some(body) = &body {
        // The API reads an empty body as `{}`, which would reset every field in a PUT.
        ensure!(!body.trim_ascii().is_empty(), "the input is empty; omit --input to send no body");
        headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(JSON));
    }
    loop {
        let mut request = client.request(method.clone(), url.as_str()).headers(headers.clone());
        if let Some(body) = &body {
            request = request.body(body.clone());
        }
        let response = client.execute(request, url.as_str()).await?;
        let status = response.status();
        let page = print_response(response, &args).await?;
        if !status.is_success() {
            let message =
                page["message"].as_str().or(status.canonical_reason()).unwrap_or("the request failed");
            return Err(client.error(format!("{message} (HTTP {})", status.as_u16())));
        }
        match urls::next_page(&url, &page).filter(|_| args.paginate) {
            Some(next) if next == url => bail!("{url} names itself as the next page"),
            Some(next) => url = next,
            None => return Ok(()),
        }
    }
}

fn method(args: &RequestArgs) -> Result<Method> {
    let has_data = args.input.is_some() || !args.raw_fields.is_empty() || !args.typed_fields.is_empty();
    let method = match &args.method {
        Some(name) => {
            name.to_ascii_uppercase().parse::<Method>().with_context(|| format!("invalid method {name:?}"))?
        }
        None if has_data && !args.paginate => Method::POST,
        None => Method::GET,
    };
    ensure!(!args.paginate || method == Method::GET, "--paginate works only with GET");
    Ok(method)
}

/// Errors omit header values, which may be credentials.
fn parse_headers(lines: &[String]) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for line in lines {
        let (name, value) =
            line.split_once(':').context("a header must be like 'Accept: application/json'")?;
        let name: HeaderName =
            name.trim().parse().with_context(|| format!("invalid header name {name:?}"))?;
        ensure!(
            name != HOST,
            "the Host header would send the API key to another host; use --api-url instead"
        );
        let value: HeaderValue =
            value.trim().parse().with_context(|| format!("invalid value of the header {name}"))?;
        headers.append(name, value);
    }
    Ok(headers)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CurrentKey {
    organization_id: String,
}

async fn resolve(client: &Client, path: &str) -> Result<Url> {
    let base = Url::parse(&client.url("/")).context("parse the API URL")?;
    if !path.contains(ORGANIZATION_PLACEHOLDER) {
        return urls::resolve(&base, path);
    }
    let key: CurrentKey = client.get("/api-keys/current").await?;
    urls::resolve(&base, &path.replace(ORGANIZATION_PLACEHOLDER, &key.organization_id))
}

fn is_json(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(JSON.as_bytes()))
}

/// Returns the body if it is JSON, and `null` otherwise. Other bodies are printed as they arrive.
async fn print_response(mut response: Response, args: &RequestArgs) -> Result<Value> {
    if args.include {
        print_output(&format!("{:?} {}\n", response.version(), response.status()));
        for (name, value) in response.headers() {
            print_output(&format!("{name}: {}\n", String::from_utf8_lossy(value.as_bytes())));
        }
        print_output("\n");
    }
    if let Some(regions) = response.headers().get(partial::UNREACHABLE_REGIONS_HEADER) {
        let regions = regions.to_str().unwrap_or_default().split_terminator(',').map(str::to_owned).collect();
        partial::warnings(&regions, "resources").for_each(terminal::warn);
    }
    if !is_json(response.headers()) {
        while let Some(chunk) = response.chunk().await.context("read the response")? {
            if !args.silent && !print_bytes(&chunk)? {
                break;
            }
        }
        return Ok(Value::Null);
    }
    let bytes = response.bytes().await.context("read the response")?;
    let document: Option<Value> = serde_json::from_slice(&bytes).ok();
    match &document {
        _ if args.silent || bytes.is_empty() => {}
        Some(document) if io::stdout().is_terminal() => print_output(&format!("{document:#}\n")),
        _ => print_output(&format!("{}\n", String::from_utf8_lossy(&bytes).trim_end())),
    }
    Ok(document.unwrap_or_default())
}

/// Returns `false` if the reader has closed the pipe.
fn print_bytes(bytes: &[u8]) -> Result<bool> {
    let mut out = io::stdout();
    if out.is_terminal() {
        print_output(&String::from_utf8_lossy(bytes));
        return Ok(true);
    }
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        written => written.map(|()| true).context("print the response"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_malformed_headers_are_rejected() {
        assert_eq!(parse_headers(&["X-A:  b:c ".into()]).unwrap()["x-a"], "b:c");
        for line in ["host: other.example", " HOST :other.example", "X-A", "X A: b", "X-A: b\nc"] {
            assert!(parse_headers(&[line.into()]).is_err(), "{line}");
        }
    }
}

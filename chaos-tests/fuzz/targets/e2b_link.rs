//! Checks that the daemon receives exactly the path and user that a file link's signature covers.

#![no_main]

use atoll_fuzz::e2b_link::{is_link, link_target, parse_link};
use http::Method;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|query: &[u8]| {
    let target = [b"/files?".as_slice(), query].concat();
    assert!(parse_link(&Method::DELETE, &target).is_none());
    let Some(download) = parse_link(&Method::GET, &target) else { return };
    assert!(is_link(&target));
    let upload = parse_link(&Method::POST, &target).unwrap();
    assert_ne!(download.signature_for("token"), upload.signature_for("token"));

    let forwarded = link_target(&download);
    assert!(forwarded.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'#'));
    let forwarded_query = forwarded.strip_prefix(b"/e2b/envd/files?").unwrap();
    let received: Vec<(String, String)> = form_urlencoded::parse(forwarded_query).into_owned().collect();
    let mut signed = vec![("path".to_owned(), download.path), ("username".to_owned(), download.user)];
    signed.retain(|(_, value)| !value.is_empty());
    assert_eq!(received, signed);
});

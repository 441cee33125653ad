//! Checks that egress rules round-trip, and that the path sent to a server means the same as the path that was matched.

#![no_main]

use atoll_api::egress::{HttpRequest, Rule, Target};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &str| {
    let (rule, path) = input.split_once('\n').unwrap_or((input, "/"));
    let request = HttpRequest::new("GET", path);
    assert_eq!(HttpRequest::new("GET", request.path()), request);
    let Ok(rule) = rule.parse::<Rule>() else { return };
    assert_eq!(rule.to_string().parse().as_ref(), Ok(&rule));
    if let Target::Http(_, scope) = rule.target {
        assert!(scope.may_contain(&request) || !scope.contains(&request));
    }
});

//! Recognizes the error of an HTTP body that exceeded its length limit.

/// Whether the error, or one of its causes, comes from `http_body_util::Limited`.
pub fn is_too_long(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if error.is::<http_body_util::LengthLimitError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

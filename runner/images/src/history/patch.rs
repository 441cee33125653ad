//! Formats the difference between two texts as the hunks of a unified diff.

use std::time::Instant;

use similar::{Algorithm, DiffOp, DiffTag, capture_diff_slices_deadline, group_diff_ops};

const CONTEXT_LINES: usize = 3;

/// Returns an empty string for equal texts. After `deadline`, the hunks are correct but may not be minimal.
pub(super) fn hunks(old: &str, new: &str, deadline: Instant) -> String {
    // Only a line feed ends a line, as in `patch`. The library's formatter also splits at carriage returns.
    let old: Vec<&str> = old.split_inclusive('\n').collect();
    let new: Vec<&str> = new.split_inclusive('\n').collect();
    let operations = capture_diff_slices_deadline(Algorithm::Myers, &old, &new, Some(deadline));
    group_diff_ops(operations, CONTEXT_LINES).iter().map(|group| hunk(group, &old, &new)).collect()
}

fn hunk(operations: &[DiffOp], old: &[&str], new: &[&str]) -> String {
    // Only a hunk at the start of the text has no leading context.
    let (old_start, new_start) = match operations.first() {
        Some(&DiffOp::Equal { old_index, new_index, .. }) => (old_index, new_index),
        _ => (0, 0),
    };
    let (mut body, mut old_count, mut new_count) = (String::new(), 0, 0);
    for operation in operations {
        let (tag, old_range, new_range) = operation.as_tag_tuple();
        old_count += old_range.len();
        new_count += new_range.len();
        if tag == DiffTag::Equal {
            push_lines(&mut body, ' ', &old[old_range]);
        } else {
            push_lines(&mut body, '-', old.get(old_range).unwrap_or_default());
            push_lines(&mut body, '+', new.get(new_range).unwrap_or_default());
        }
    }
    format!("@@ -{} +{} @@\n{body}", range(old_start, old_count), range(new_start, new_count))
}

fn push_lines(body: &mut String, sign: char, lines: &[&str]) {
    for line in lines {
        body.push(sign);
        body.push_str(line);
        if !line.ends_with('\n') {
            body.push_str("\n\\ No newline at end of file\n");
        }
    }
}

fn range(start: usize, count: usize) -> String {
    match count {
        0 => format!("{start},0"),
        1 => (start + 1).to_string(),
        _ => format!("{},{count}", start + 1),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    fn compare(old: &str, new: &str) -> String {
        hunks(old, new, Instant::now() + Duration::from_secs(60))
    }

    /// Applies hunks at exactly the lines that their headers name.
    fn apply(old: &str, patch: &str) -> String {
        let old: Vec<&str> = old.split_inclusive('\n').collect();
        let (mut new, mut next) = (Vec::new(), 0);
        let offset =
            |range: &str| range[1..].split(',').next().unwrap().parse::<usize>().unwrap().saturating_sub(1);
        for line in patch.split_inclusive('\n') {
            let (sign, text) = line.split_at(1);
            if sign == "@" {
                let ranges: Vec<&str> = line.split(' ').collect();
                new.extend_from_slice(&old[next..offset(ranges[1])]);
                next = offset(ranges[1]);
                assert_eq!(new.len(), offset(ranges[2]), "{patch}");
            }
            if matches!(sign, " " | "-") {
                assert_eq!(old[next], text, "{patch}");
                next += 1;
            }
            if matches!(sign, " " | "+") {
                new.push(text);
            }
        }
        new.concat() + &old[next..].concat()
    }

    #[test]
    fn hunks_have_the_format_of_diff() {
        assert_eq!(compare("a\n", "a\n"), "");
        assert_eq!(compare("", "a\n"), "@@ -0,0 +1 @@\n+a\n");
        assert_eq!(compare("a\rb\n", "a"), "@@ -1 +1 @@\n-a\rb\n+a\n\\ No newline at end of file\n");
        assert_eq!(compare("1\n2\n3\n4\n5\n", "1\n2\n3\n4\n"), "@@ -2,4 +2,3 @@\n 2\n 3\n 4\n-5\n");
    }

    proptest! {
        #[test]
        fn hunks_turn_the_old_text_into_the_new_one(old in "([aaab]\n|a\n){0,40}", new in "([abc]\n|a\n){0,40}") {
            prop_assert_eq!(&apply(&old, &compare(&old, &new)), &new);
            prop_assert_eq!(&apply(&old, &hunks(&old, &new, Instant::now())), &new);
        }
    }
}

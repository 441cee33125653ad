//! The times at which a service wrote its output. They are kept beside the log, so its text and offsets are unchanged.

use std::collections::VecDeque;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

const MARKS_MAX: usize = 8_192;
pub(super) const SAVED_BYTES_MAX: usize = MARKS_MAX * 2 * size_of::<u64>();

/// The offset of the first byte of each second with output, and that second in Unix time. Oldest first.
#[derive(Default)]
pub(super) struct LogTimes(VecDeque<(u64, i64)>);

impl LogTimes {
    pub fn record(&mut self, offset: u64, now_s: i64) {
        if self.0.back().is_some_and(|(_, second)| *second == now_s) {
            return;
        }
        if self.0.len() >= MARKS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((offset, now_s));
    }

    /// Prefixes each line of `bytes` that is not empty with its time, or with `-` if that is unknown. `bytes` start at
    /// `offset` and follow the byte `previous`.
    pub fn stamp(&self, bytes: &[u8], mut offset: u64, previous: Option<u8>) -> String {
        let mut text = String::new();
        let mut is_line_start = previous.is_none_or(|byte| byte == b'\n');
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            if is_line_start && line != b"\n" {
                text.push_str(self.format_time(offset).as_deref().unwrap_or("-"));
                text.push(' ');
            }
            text.push_str(&String::from_utf8_lossy(line));
            offset += line.len() as u64;
            is_line_start = true;
        }
        text
    }

    fn format_time(&self, offset: u64) -> Option<String> {
        let index = self.0.partition_point(|(start, _)| *start <= offset).checked_sub(1)?;
        OffsetDateTime::from_unix_timestamp(self.0[index].1).ok()?.format(&Rfc3339).ok()
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.0
            .iter()
            .flat_map(|(offset, second)| [offset.to_be_bytes(), second.to_be_bytes()])
            .flatten()
            .collect()
    }

    pub fn from_bytes(mut saved: &[u8]) -> LogTimes {
        let mut times = LogTimes::default();
        while let Some((offset, rest)) = saved.split_first_chunk::<8>()
            && let Some((second, rest)) = rest.split_first_chunk::<8>()
        {
            times.record(u64::from_be_bytes(*offset), i64::from_be_bytes(*second));
            saved = rest;
        }
        times
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_has_the_time_of_its_first_byte() {
        let mut times = LogTimes::default();
        times.record(2, 1);
        times.record(3, 2);
        let times = LogTimes::from_bytes(&times.to_bytes());

        assert_eq!(
            times.stamp(b"a\nbc\n\nd", 0, None),
            "- a\n1970-01-01T00:00:01Z bc\n\n1970-01-01T00:00:02Z d"
        );
        assert_eq!(times.stamp(b"c\n", 3, Some(b'b')), "c\n");
    }

    #[test]
    fn the_oldest_times_are_dropped() {
        let mut times = LogTimes::default();
        for second in 0..=MARKS_MAX {
            times.record(second as u64, second as i64);
        }

        assert_eq!((times.to_bytes().len(), times.format_time(0)), (SAVED_BYTES_MAX, None));
    }
}

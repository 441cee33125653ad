//! Connects two threads with a pipe, so that a layer's stubs are created while its index is written.

use std::io::{self, Read, Write};

use crate::layer_tar::LayerError;

/// Runs both functions concurrently. `consume` must read to the end unless it fails.
pub(super) fn pipeline<T: Send>(
    produce: impl FnOnce(&mut dyn Write) -> Result<(), LayerError>,
    consume: impl FnOnce(&mut dyn Read) -> Result<T, LayerError> + Send,
) -> Result<T, LayerError> {
    std::thread::scope(|scope| {
        let (mut reader, mut writer) = io::pipe()?;
        let consumer = scope.spawn(move || consume(&mut reader));
        let produced = produce(&mut writer);
        drop(writer);
        let consumed = consumer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        match produced {
            // The consumer's error is the cause.
            Err(LayerError::Io(error)) if error.kind() == io::ErrorKind::BrokenPipe && consumed.is_err() => {
                consumed
            }
            produced => produced.and(consumed),
        }
    })
}

/// Writes the same bytes to two writers.
pub(super) struct Tee<A, B>(pub(super) A, pub(super) B);

impl<A: Write, B: Write> Write for Tee<A, B> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(bytes)?;
        self.1.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()?;
        self.1.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_stops_the_other_thread_and_reports_the_cause() {
        let fail = || Err::<(), _>(LayerError::Bad("cause".to_owned()));
        let results = [
            pipeline(|output| Ok(io::copy(&mut io::repeat(0), output).map(drop)?), |_| fail()),
            pipeline(|_| fail(), |input| Ok(input.read_exact(&mut [0])?)),
            pipeline(|_| fail(), |_| Ok(())),
        ];
        for result in results {
            assert!(matches!(&result, Err(LayerError::Bad(reason)) if reason == "cause"), "{result:?}");
        }
    }
}

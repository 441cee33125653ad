//! The sans-I/O codec for [`atoll_api::channel`] frames: a kind, a big-endian length and a payload.

use atoll_api::channel::{FRAME_BYTES_MAX, FrameKind};
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::DaemonError;

pub(crate) const FRAME_HEADER_BYTES: usize = 5;

pub(crate) fn encode(kind: FrameKind, payload: &[u8], out: &mut BytesMut) -> Result<(), DaemonError> {
    let bytes_max = kind.max_payload_len();
    if payload.len() > bytes_max {
        return Err(DaemonError::RequestTooLarge { bytes_max });
    }
    let length = u32::try_from(payload.len()).expect("the payload limits fit u32");
    out.reserve(FRAME_HEADER_BYTES + payload.len());
    out.put_u8(kind as u8);
    out.put_u32(length);
    out.put_slice(payload);
    Ok(())
}

/// Removes the first complete frame from `buffer`. Returns `None` if more data is needed.
pub(crate) fn decode(buffer: &mut BytesMut) -> Result<Option<(FrameKind, Bytes)>, DaemonError> {
    let Some((&[kind, a, b, c, d], _)) = buffer.split_first_chunk::<FRAME_HEADER_BYTES>() else {
        return Ok(None);
    };
    let kind = FrameKind::from_byte(kind)
        .ok_or_else(|| DaemonError::Malformed(format!("unknown frame kind {kind}")))?;
    let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
    if length > FRAME_BYTES_MAX {
        return Err(DaemonError::ResponseTooLarge { bytes_max: FRAME_BYTES_MAX });
    }
    if buffer.len() < FRAME_HEADER_BYTES + length {
        return Ok(None);
    }
    buffer.advance(FRAME_HEADER_BYTES);
    Ok(Some((kind, buffer.split_to(length).freeze())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn frames_survive_any_fragmentation(payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 0..8), cut in 1usize..64) {
            let mut wire = BytesMut::new();
            for payload in &payloads {
                encode(FrameKind::Stdout, payload, &mut wire).unwrap();
            }

            let (mut buffer, mut decoded) = (BytesMut::new(), Vec::new());
            for part in wire.chunks(cut) {
                buffer.extend_from_slice(part);
                while let Some((kind, payload)) = decode(&mut buffer).unwrap() {
                    prop_assert_eq!(kind, FrameKind::Stdout);
                    decoded.push(payload.to_vec());
                }
            }

            prop_assert_eq!(decoded, payloads);
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode(&mut BytesMut::from(&bytes[..]));
        }
    }

    #[test]
    fn an_oversized_frame_is_refused_before_it_is_read() {
        let mut header = BytesMut::from(&[FrameKind::Stdout as u8, 0xff, 0xff, 0xff, 0xff][..]);

        assert!(matches!(decode(&mut header), Err(DaemonError::ResponseTooLarge { .. })));
        assert!(encode(FrameKind::Stdin, &vec![0; FRAME_BYTES_MAX + 1], &mut BytesMut::new()).is_err());
    }
}

//! Streaming body rewriting with minimal buffering.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Frame, SizeHint};

pub(crate) type AnyBody = UnsyncBoxBody<Bytes, hyper::Error>;

pub(crate) trait Rewrite: Send + Unpin + 'static {
    /// Rewrites a chunk. May buffer a suffix until more input arrives.
    fn feed(&mut self, chunk: Bytes) -> Bytes;
    /// Returns the remaining buffered bytes at the end of the body.
    fn finish(&mut self) -> Bytes;
    fn trailers(&self, _trailers: &mut HeaderMap) {}
    /// Returns the number of buffered bytes, or `None` if rewriting changes the length.
    fn buffered_bytes(&self) -> Option<u64>;
}

pub(crate) struct Rewritten<B, R> {
    body: B,
    rewrite: R,
    /// Trailers, held back until the last data frame has been sent.
    pending_trailers: Option<Frame<Bytes>>,
    has_ended: bool,
}

impl<B, R> Rewritten<B, R> {
    pub(crate) fn new(body: B, rewrite: R) -> Rewritten<B, R> {
        Rewritten { body, rewrite, pending_trailers: None, has_ended: false }
    }
}

impl<B: Body<Data = Bytes> + Unpin, R: Rewrite> Body for Rewritten<B, R> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        loop {
            if self.has_ended {
                return Poll::Ready(self.pending_trailers.take().map(Ok));
            }
            let pending_trailers = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => None,
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(chunk) => {
                        let chunk = self.rewrite.feed(chunk);
                        if chunk.is_empty() {
                            continue;
                        }
                        return Poll::Ready(Some(Ok(Frame::data(chunk))));
                    }
                    Err(frame) => match frame.into_trailers() {
                        Ok(mut trailers) => {
                            self.rewrite.trailers(&mut trailers);
                            Some(Frame::trailers(trailers))
                        }
                        Err(frame) => Some(frame),
                    },
                },
            };
            (self.has_ended, self.pending_trailers) = (true, pending_trailers);
            let rest = self.rewrite.finish();
            if !rest.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(rest))));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self.has_ended {
            true => self.pending_trailers.is_none(),
            false => self.rewrite.buffered_bytes() == Some(0) && self.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        let sizes = self.body.size_hint().exact().zip(self.rewrite.buffered_bytes());
        sizes.map_or_else(SizeHint::default, |(remaining, buffered)| {
            SizeHint::with_exact(remaining + buffered)
        })
    }
}

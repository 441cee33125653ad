//! Forwards a gRPC call to a sandbox, on an HTTP/2 connection of its own. Closing that connection cancels the call.
//!
//! Pingora's HTTP/2 upstream stops forwarding the response while the request waits for flow control. That deadlocks a
//! two-way stream whose server reads the next message only after it has sent a reply.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use atoll_mesh::dial::ByteStream;
use bytes::{Bytes, BytesMut};
use h2::client::{Connection, ResponseFuture};
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, HeaderValue, Uri, Version, header};
use pingora::http::{RequestHeader, ResponseHeader};
use pingora::protocols::http::{HttpTask, ServerSession};
use pingora::{Error, ErrorType};
use tokio::io::{AsyncRead, AsyncReadExt, Join, ReadBuf, ReadHalf, Take, WriteHalf};

use super::convert;
use super::h2_budget::Reservation;
use crate::message::fields::Name;
use crate::policy::destination::Destination;
use crate::refusal::Refusal;
use crate::telemetry::request_info::RequestInfo;

/// How much of a response the edge buffers. This is within the queue size that `h2_budget` reserves.
const WINDOW_BYTES: u32 = 256 * 1024;
const SEND_BUFFER_BYTES: usize = 32 * 1024;
/// How much is read from the server before its frames are merged.
const READ_BYTES_MAX: u64 = 8 * 1024;
/// `h2` counts up to 256 bytes for each queued frame. This covers a read of the smallest frames, which have 10 bytes.
const FRAME_BUDGET_BYTES: usize = 256 * 1024;
const METADATA_BYTES_MAX: u32 = 64 * 1024;
const CONTENT_TYPE: &str = "application/grpc";
const STATUS: &str = "grpc-status";
const MESSAGE: &str = "grpc-message";
const UNAVAILABLE: &str = "14";

/// Returns whether the request is a gRPC call. gRPC-Web is ordinary HTTP.
pub fn is_call(request: &RequestHeader) -> bool {
    request.version == Version::HTTP_2
        && request.headers.get(header::CONTENT_TYPE).is_some_and(|value| {
            matches!(value.as_bytes().strip_prefix(CONTENT_TYPE.as_bytes()), Some([] | [b'+' | b';', ..]))
        })
}

/// Puts the refusal into a response head, because gRPC clients do not show the body of an error.
pub fn describe_refusal(response: &mut ResponseHeader, refusal: &Refusal) -> pingora::Result<()> {
    let code = match response.status.as_u16() {
        401 => "16", // UNAUTHENTICATED
        403 => "7",  // PERMISSION_DENIED
        404 => "5",  // NOT_FOUND
        429 | 502..=504 => UNAVAILABLE,
        500 => "13", // INTERNAL
        _ => "9",    // FAILED_PRECONDITION
    };
    response.remove_header(&header::CONTENT_LENGTH);
    response.insert_header(header::CONTENT_TYPE, CONTENT_TYPE)?;
    response.insert_header(STATUS, code)?;
    response.insert_header(MESSAGE, refusal.to_string().replace('%', "%25"))
}

/// Forwards the call until the server has ended it or the client has cancelled it.
pub async fn forward(
    client: &mut ServerSession,
    stream: ByteStream,
    destination: &mut Destination,
    info: &RequestInfo,
    reservation: &mut Option<Reservation>,
) -> pingora::Result<()> {
    let request = upstream_request(client.req_header(), destination, info)?;
    let mut builder = h2::client::Builder::new();
    builder
        .enable_push(false)
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .data_frame_budget(FRAME_BUDGET_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(METADATA_BYTES_MAX);
    let (reader, writer) = tokio::io::split(stream);
    let stream = tokio::io::join(PacedReader(reader.take(READ_BYTES_MAX)), writer);
    let (sender, connection) = builder.handshake::<_, Bytes>(stream).await.map_err(upstream_error)?;
    let mut sender = sender.ready().await.map_err(upstream_error)?;
    let (head, body) = sender.send_request(request, false).map_err(upstream_error)?;
    let mut upload = Upload { body, unsent: Bytes::new(), is_open: true };
    let mut download = Download { connection: Some(connection), head, body: None, unsent: BytesMut::new() };
    let mut received_bytes = 0;
    loop {
        let is_sending = !upload.unsent.is_empty();
        if !is_sending && client.is_body_done() {
            upload.finish();
        }
        // An idle read only waits for the client to cancel.
        let is_idle = is_sending || !upload.is_open;
        let received = tokio::select! {
            received = poll_fn(|cx| download.poll_receive(cx)) => received,
            () = poll_fn(|cx| upload.poll_send(cx)), if is_sending => continue,
            read = client.read_body_or_idle(is_idle) => {
                match read.map_err(|_| cancelled())? {
                    Some(data) => upload.unsent = data,
                    None => upload.finish(),
                }
                continue;
            }
        };
        let mut task = match received {
            Ok(task) => task,
            Err(error) if error.reason() == Some(Reason::CANCEL) => return Err(cancelled()),
            Err(error) if download.body.is_none() => return Err(upstream_error(error)),
            Err(_) => HttpTask::Trailer(Some(Box::new(interrupted()))),
        };
        match (&mut task, reservation.as_mut()) {
            (HttpTask::Header(head, _), _) => convert::change_response(head, |response| {
                response.fields.set(Name::RequestId, info.request_id.as_str());
                destination.rewrite_response(response, info);
            })?,
            (HttpTask::Body(Some(data), _), Some(reservation)) => {
                // Many small messages fill the window too.
                received_bytes += data.len();
                reservation.record_response_chunk(received_bytes);
            }
            _ => {}
        }
        let mut write = pin!(client.response_duplex_vec(vec![task]));
        let written = poll_fn(|cx| {
            download.fill(cx);
            write.as_mut().poll(cx)
        });
        if written.await? {
            return Ok(());
        }
    }
}

fn upstream_request(
    original: &RequestHeader,
    destination: &Destination,
    info: &RequestInfo,
) -> pingora::Result<http::Request<()>> {
    let mut head = original.clone();
    convert::change_fields(&mut head, |fields| destination.rewrite_request(fields, info))?;
    let host = head.remove_header(&header::HOST);
    let uri = Uri::builder()
        .scheme(if destination.is_https { "https" } else { "http" })
        .authority(host.as_ref().map_or(info.public_host().as_bytes(), HeaderValue::as_bytes))
        .path_and_query(destination.target.as_slice())
        .build()
        .map_err(|_| Error::explain(ErrorType::InvalidHTTPHeader, "invalid host or path").into_down())?;
    let mut parts: http::request::Parts = head.into();
    parts.uri = uri;
    Ok(http::Request::from_parts(parts, ()))
}

fn upstream_error(error: h2::Error) -> Box<Error> {
    Error::because(ErrorType::H2Error, "the gRPC call failed", error).into_up()
}

/// Returns an error that resets the client's stream without a response.
fn cancelled() -> Box<Error> {
    Error::explain(ErrorType::ConnectionClosed, "the gRPC call was cancelled").into_down()
}

/// Returns the trailers for a response that the server did not finish.
fn interrupted() -> HeaderMap {
    let mut trailers = HeaderMap::new();
    trailers.insert(STATUS, HeaderValue::from_static(UNAVAILABLE));
    trailers.insert(
        MESSAGE,
        HeaderValue::from_static("the connection to the sandbox was closed during the call"),
    );
    trailers
}

/// The request body. A failure only ends the upload, because the server may have responded early.
struct Upload {
    body: SendStream<Bytes>,
    unsent: Bytes,
    is_open: bool,
}

impl Upload {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.is_open && !self.unsent.is_empty() {
            self.body.reserve_capacity(self.unsent.len());
            self.is_open = match self.body.capacity().min(self.unsent.len()) {
                0 => matches!(ready!(self.body.poll_capacity(cx)), Some(Ok(_))),
                bytes => self.body.send_data(self.unsent.split_to(bytes), false).is_ok(),
            };
        }
        self.unsent = Bytes::new();
        Poll::Ready(())
    }

    fn finish(&mut self) {
        if std::mem::take(&mut self.is_open) {
            let _ = self.body.send_data(Bytes::new(), true);
        }
    }
}

/// The response. `h2` closes a connection once a few hundred small frames are queued, although they fit the window. A
/// stream of short messages has that many, so their data is moved to one buffer as soon as it is read.
struct Download {
    /// `None` once it has closed.
    connection: Option<Connection<Join<PacedReader, WriteHalf<ByteStream>>, Bytes>>,
    head: ResponseFuture,
    /// `None` until the head has arrived.
    body: Option<RecvStream>,
    /// Counts against the window, which therefore bounds it.
    unsent: BytesMut,
}

impl Download {
    /// Empties the queue of frames, and then drives the connection. New frames wake the task again.
    fn fill(&mut self, cx: &mut Context<'_>) {
        if let Some(body) = &mut self.body {
            while let Poll::Ready(Some(Ok(data))) = body.poll_data(cx) {
                self.unsent.extend_from_slice(&data);
            }
        }
        // The streams report the connection's error.
        self.connection.take_if(|connection| Pin::new(connection).poll(cx).is_ready());
    }

    /// Returns the next part of the response.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<HttpTask, h2::Error>> {
        if self.body.is_none()
            && let Poll::Ready(response) = Pin::new(&mut self.head).poll(cx)
        {
            let (head, body) = response?.into_parts();
            // A status in the head is valid only if the same frame ends the stream.
            let is_last = head.headers.contains_key(STATUS);
            self.body = Some(body);
            return Poll::Ready(Ok(HttpTask::Header(Box::new(ResponseHeader::from(head)), is_last)));
        }
        self.fill(cx);
        let Some(body) = &mut self.body else { return Poll::Pending };
        if self.unsent.is_empty() {
            let Some(data) = ready!(body.poll_data(cx)).transpose()? else {
                return body.poll_trailers(cx).map_ok(|trailers| HttpTask::Trailer(trailers.map(Box::new)));
            };
            self.unsent.extend_from_slice(&data);
        }
        let data = self.unsent.split_to(self.unsent.len().min(SEND_BUFFER_BYTES)).freeze();
        let _ = body.flow_control().release_capacity(data.len());
        Poll::Ready(Ok(HttpTask::Body(Some(data), false)))
    }
}

/// Yields after every [`READ_BYTES_MAX`], because `h2` otherwise queues all frames that have arrived.
struct PacedReader(Take<ReadHalf<ByteStream>>);

impl AsyncRead for PacedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0.limit() == 0 {
            self.0.set_limit(READ_BYTES_MAX);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_native_grpc_over_http2_is_a_call() {
        for (version, content_type, expected) in [
            (Version::HTTP_2, "application/grpc", true),
            (Version::HTTP_2, "application/grpc+proto", true),
            (Version::HTTP_2, "application/grpc-web+proto", false),
            (Version::HTTP_2, "application/json", false),
            (Version::HTTP_11, "application/grpc", false),
        ] {
            let mut request = RequestHeader::build("POST", b"/", None).unwrap();
            request.set_version(version);
            request.insert_header(header::CONTENT_TYPE, content_type).unwrap();
            assert_eq!(is_call(&request), expected, "{version:?} {content_type}");
        }
    }
}

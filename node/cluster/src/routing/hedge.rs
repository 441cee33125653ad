//! Hedged requests: sends a read to one node after another, without waiting for a silent node to time out.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

/// Returns the first success, or all errors. The next request starts when one fails, or after `delay` without a
/// response. Earlier requests keep running.
pub(crate) async fn first_success<T, E>(
    requests: Vec<impl Future<Output = Result<T, E>>>,
    delay: Duration,
) -> Result<T, Vec<E>> {
    let (mut waiting, mut running, mut errors) = (requests.into_iter(), FuturesUnordered::new(), Vec::new());
    loop {
        running.extend(waiting.next());
        tokio::select! {
            biased;
            response = running.next() => match response {
                Some(Ok(response)) => return Ok(response),
                Some(Err(error)) => errors.push(error),
                None => return Err(errors),
            },
            () = sleep(delay), if !waiting.as_slice().is_empty() => {}
        }
    }
}

/// Like [`first_success`], for requests that return `None` without a response. Returns the first response that
/// `is_final`, or else the first other response.
pub(crate) async fn first_final<T>(
    requests: Vec<impl Future<Output = Option<T>>>,
    delay: Duration,
    is_final: fn(&T) -> bool,
) -> Option<T> {
    let mut checked = Vec::new();
    for request in requests {
        checked.push(async move {
            match request.await {
                Some(response) if is_final(&response) => Ok(response),
                other => Err(other),
            }
        });
    }
    match first_success(checked, delay).await {
        Ok(response) => Some(response),
        Err(others) => others.into_iter().flatten().next(),
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    /// `None` stands for a node that never responds.
    async fn ask(responses: &[Option<Result<u8, u8>>], delay: Duration) -> Result<u8, Vec<u8>> {
        let request = |response: Option<Result<u8, u8>>| async move {
            match response {
                Some(response) => response,
                None => pending().await,
            }
        };
        first_success(responses.iter().copied().map(request).collect(), delay).await
    }

    #[tokio::test]
    async fn a_silent_node_is_skipped_after_the_delay() {
        assert_eq!(ask(&[None, None, Some(Ok(3))], Duration::from_millis(1)).await, Ok(3));
    }

    #[tokio::test]
    async fn a_failure_starts_the_next_request_immediately() {
        let never = Duration::from_secs(3600);

        assert_eq!(ask(&[Some(Err(1)), Some(Ok(2)), Some(Ok(3))], never).await, Ok(2));
        assert_eq!(ask(&[Some(Err(1)), Some(Err(2))], never).await, Err(vec![1, 2]));
        assert_eq!(ask(&[], never).await, Err(vec![]));
    }

    #[tokio::test]
    async fn a_response_that_is_not_final_is_the_last_resort() {
        for (responses, expected) in [
            ([None, Some(503), Some(200)], Some(200)),
            ([None, Some(503), None], Some(503)),
            ([None; 3], None),
        ] {
            let requests = Vec::from(responses.map(std::future::ready));

            let response = first_final(requests, Duration::from_secs(1), |status: &u16| *status != 503).await;

            assert_eq!(response, expected);
        }
    }
}

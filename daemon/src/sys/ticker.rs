//! A periodic timer that wakes the process once per period. Tokio's timers also wake it at each level of their
//! timer wheel, which adds up over thousands of idle sandboxes.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::async_fd;

pub struct Ticker(AsyncFd<OwnedFd>);

impl Ticker {
    pub fn new(period: Duration) -> io::Result<Ticker> {
        let period = Timespec::try_from(period).map_err(io::Error::other)?;
        let timer =
            timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        let schedule = Itimerspec { it_interval: period, it_value: period };
        timerfd_settime(&timer, TimerfdTimerFlags::empty(), &schedule)?;
        async_fd::descriptor(timer).map(Ticker)
    }

    /// Waits for the end of the current period. Missed periods count as one.
    pub async fn tick(&self) -> io::Result<()> {
        self.0.async_io(Interest::READABLE, read_expirations).await
    }
}

fn read_expirations(timer: &OwnedFd) -> io::Result<()> {
    let mut count = [0u8; 8];
    rustix::io::read(timer, &mut count)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[tokio::test]
    async fn ticks_repeat_and_are_never_early() {
        let (start, period) = (Instant::now(), Duration::from_millis(5));
        let ticker = Ticker::new(period).unwrap();

        for number in 1..=3u32 {
            ticker.tick().await.unwrap();
            assert!(start.elapsed() >= period * number);
        }
    }
}

//! Reserves a name and a place in a table of processes while a process starts. Other requests run during the
//! start, and could otherwise take the same name or exceed the table's limit.

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub struct Reservations {
    names: Mutex<Vec<Option<String>>>,
    released: Notify,
}

/// Keep this until the process is in the table.
#[must_use]
pub struct Reservation<'a> {
    reservations: &'a Reservations,
    name: Option<String>,
}

impl Reservations {
    /// Waits while another process with this name is starting, so that the table then shows whether the name
    /// is taken.
    pub async fn reserve(&self, name: Option<&str>) -> Reservation<'_> {
        let name = name.map(str::to_owned);
        loop {
            let released = self.released.notified();
            {
                let mut names = self.names.lock();
                if name.is_none() || !names.contains(&name) {
                    names.push(name.clone());
                    return Reservation { reservations: self, name };
                }
            }
            released.await;
        }
    }
}

impl Reservation<'_> {
    /// Returns the number of other processes that are starting.
    pub fn others(&self) -> usize {
        self.reservations.names.lock().len() - 1
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut names = self.reservations.names.lock();
        if let Some(index) = names.iter().position(|name| *name == self.name) {
            names.swap_remove(index);
        }
        self.reservations.released.notify_waiters();
    }
}

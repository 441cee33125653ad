//! `atoll sandbox events`: shows a sandbox's timeline.

use anyhow::Result;
use atoll_api_rest::TimelineEvent;
use reqwest::Method;

use super::path;
use crate::args::{Output, ShowArgs};
use crate::client::{Client, parse};
use crate::output::{Table, show};
use crate::terminal::{self, Cell};

const HEADINGS: [&str; 4] = ["TIME", "EVENT", "COUNT", "MESSAGE"];

pub(super) async fn run(sandbox: &str, ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let client = Client::new(&api)?;
    let events: Vec<TimelineEvent> = parse(client.send(Method::GET, &path(sandbox, "/events"), None).await?)?;
    if !terminal::wants_view(output) {
        let row = |event: &TimelineEvent| {
            [event.at.to_string(), event.kind.clone(), event.count.to_string(), event.message.clone()]
        };
        return show(output.unwrap_or(Output::Table), &events, || {
            Table::new(HEADINGS, events.iter().map(row))
        });
    }
    let rows = events.iter().map(|event| {
        let kind = if event.warning { Cell::error(&event.kind) } else { Cell::new(&event.kind) };
        [Cell::time(event.at), kind, Cell::new(event.count), Cell::new(&event.message)]
    });
    terminal::Table::new(HEADINGS, rows).print();
    Ok(())
}

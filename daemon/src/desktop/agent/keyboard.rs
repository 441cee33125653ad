//! Keyboard input by keysym. A keysym that is missing from the keyboard map is mapped to a spare keycode.

use std::thread::sleep;
use std::time::Duration;

use x11rb::connection::Connection;
use x11rb::errors::ReplyError;
use x11rb::protocol::xproto::{ConnectionExt as _, KEY_PRESS_EVENT, KEY_RELEASE_EVENT, Keycode, Keysym};
use x11rb::rust_connection::RustConnection;

use super::keys::{self, SHIFT, UNICODE};
use super::{Agent, AgentError, Point, Press};

/// Delay before reusing a remapped keycode. X clients fetch the map shortly after a change, and must have
/// seen the previous mapping.
const LENT_AGAIN_PAUSE: Duration = Duration::from_millis(150);
/// Delay between remapping a keycode and pressing it.
const LENT_PAUSE: Duration = Duration::from_millis(15);
/// Delay between keystrokes. Input methods drop keys that arrive in a burst.
const TYPE_PAUSE: Duration = Duration::from_millis(2);

pub struct Keyboard {
    first: Keycode,
    symbols_a_key: usize,
    map: Vec<Keysym>,
    /// Unused and remapped keycodes, least recently remapped first.
    spare: Vec<Keycode>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Level {
    Plain,
    Shifted,
}

impl Keyboard {
    pub fn read(connection: &RustConnection) -> Result<Keyboard, ReplyError> {
        let setup = connection.setup();
        let (first, last) = (setup.min_keycode, setup.max_keycode);
        let reply = connection.get_keyboard_mapping(first, last - first + 1)?.reply()?;
        let symbols_a_key = usize::from(reply.keysyms_per_keycode).max(1);
        let mut keyboard = Keyboard { first, symbols_a_key, map: reply.keysyms, spare: Vec::new() };
        // Include keycodes that a previous agent remapped, which have a single keysym beyond Latin-1.
        let is_spare = |symbols: &[Keysym]| {
            symbols.iter().all(|symbol| *symbol == 0 || (*symbol & UNICODE != 0 && *symbol == symbols[0]))
        };
        let spare = keyboard.map.chunks(symbols_a_key).enumerate().filter(|(_, symbols)| is_spare(symbols));
        keyboard.spare = spare.map(|(at, _)| first + at as u8).collect();
        Ok(keyboard)
    }

    fn find(&self, symbol: Keysym) -> Option<(Keycode, Level)> {
        let find = |level: usize| {
            let at =
                self.map.chunks(self.symbols_a_key).position(|symbols| symbols.get(level) == Some(&symbol));
            at.map(|at| self.first + at as u8)
        };
        match find(0) {
            Some(code) => Some((code, Level::Plain)),
            // Otherwise, look for the keysym at the Shift level.
            None => find(1).map(|code| (code, Level::Shifted)),
        }
    }

    fn symbols_of(&mut self, code: Keycode) -> &mut [Keysym] {
        let at = usize::from(code - self.first) * self.symbols_a_key;
        &mut self.map[at..at + self.symbols_a_key]
    }
}

impl Agent {
    pub(super) fn type_text(&mut self, text: &str) -> Result<(), AgentError> {
        let symbols: Vec<Keysym> = text.chars().map(keys::symbol_of).collect();
        let mut rest = symbols.as_slice();
        while !rest.is_empty() {
            // Take the longest prefix for which there are enough spare keycodes, usually the whole text.
            let (lendable, mut missing) = (self.keyboard.spare.len(), Vec::new());
            let fits = |symbol: &Keysym| {
                if self.keyboard.find(*symbol).is_none() && !missing.contains(symbol) {
                    missing.push(*symbol);
                }
                missing.len() <= lendable
            };
            let length = rest.iter().take_while({
                let mut fits = fits;
                move |symbol| fits(symbol)
            });
            let length = length.count();
            let (now, later) = rest.split_at(length);
            if now.is_empty() {
                return Err(AgentError::Refused("no spare keycode is available for these characters".into()));
            }
            self.lend(now)?;
            for symbol in now {
                self.tap(*symbol)?;
                sleep(TYPE_PAUSE);
            }
            rest = later;
        }
        self.settle()
    }

    pub(super) fn press_chord(&mut self, names: &[String]) -> Result<(), AgentError> {
        let symbols = names.iter().map(|name| keys::key(name)).collect::<Result<Vec<_>, _>>();
        let symbols = symbols.map_err(AgentError::Refused)?;
        self.lend(&symbols)?;
        let Some((last, held)) = symbols.split_last() else { return Ok(()) };
        self.while_holding(held, |agent| agent.tap(*last))
    }

    pub(super) fn press_key(&mut self, name: &str, press: Press) -> Result<(), AgentError> {
        let symbol = keys::key(name).map_err(AgentError::Refused)?;
        self.lend(&[symbol])?;
        let (code, _) = self.code(symbol)?;
        self.key(code, press)?;
        self.settle()
    }

    pub(super) fn holding(
        &mut self,
        modifiers: &[String],
        act: impl FnOnce(&Agent) -> Result<(), AgentError>,
    ) -> Result<(), AgentError> {
        let symbols = modifiers.iter().map(|name| keys::key(name)).collect::<Result<Vec<_>, _>>();
        let symbols = symbols.map_err(AgentError::Refused)?;
        self.lend(&symbols)?;
        self.while_holding(&symbols, act)
    }

    /// Runs `action` with the keys held down, and releases them even if it fails.
    fn while_holding(
        &self,
        symbols: &[Keysym],
        act: impl FnOnce(&Agent) -> Result<(), AgentError>,
    ) -> Result<(), AgentError> {
        let mut held = Vec::new();
        let pressed = symbols.iter().try_for_each(|symbol| {
            let (code, _) = self.code(*symbol)?;
            held.push(code);
            self.key(code, Press::Down)
        });
        let acted = pressed.and_then(|()| act(self));
        for code in held.into_iter().rev() {
            self.key(code, Press::Up)?;
        }
        self.settle()?;
        acted
    }

    fn tap(&self, symbol: Keysym) -> Result<(), AgentError> {
        let (code, level) = self.code(symbol)?;
        let shift = match level {
            Level::Plain => None,
            Level::Shifted => Some(self.code(SHIFT)?.0),
        };
        if let Some(shift) = shift {
            self.key(shift, Press::Down)?;
        }
        self.key(code, Press::Down)?;
        self.key(code, Press::Up)?;
        match shift {
            Some(shift) => self.key(shift, Press::Up),
            None => Ok(()),
        }
    }

    /// Maps each keysym that has no keycode to a spare one.
    fn lend(&mut self, symbols: &[Keysym]) -> Result<(), AgentError> {
        let mut has_lent = false;
        let mut has_lent_again = false;
        for symbol in symbols {
            if self.keyboard.find(*symbol).is_some() {
                continue;
            }
            // Do not reuse a keycode whose current keysym is needed in this batch.
            let at = self.keyboard.spare.iter().position(|code| {
                let current =
                    self.keyboard.map[usize::from(code - self.keyboard.first) * self.keyboard.symbols_a_key];
                !symbols.contains(&current)
            });
            let at = at.ok_or_else(|| AgentError::Refused("no spare keycode is available".into()))?;
            let code = self.keyboard.spare.remove(at);
            self.keyboard.spare.push(code);
            has_lent_again |= self.keyboard.symbols_of(code)[0] != 0;
            if has_lent_again && !has_lent {
                sleep(LENT_AGAIN_PAUSE);
            }
            self.keyboard.symbols_of(code).fill(*symbol);
            let lent = self.keyboard.symbols_of(code).to_vec();
            self.connection.change_keyboard_mapping(1, code, lent.len() as u8, &lent)?;
            has_lent = true;
        }
        if has_lent {
            self.settle()?;
            sleep(LENT_PAUSE);
        }
        Ok(())
    }

    fn code(&self, symbol: Keysym) -> Result<(Keycode, Level), AgentError> {
        let found = self.keyboard.find(symbol);
        found.ok_or_else(|| AgentError::Refused(format!("the keyboard has no key for symbol {symbol:#x}")))
    }

    fn key(&self, code: Keycode, press: Press) -> Result<(), AgentError> {
        let kind = match press {
            Press::Down => KEY_PRESS_EVENT,
            Press::Up => KEY_RELEASE_EVENT,
        };
        self.fake(kind, code, Point { x: 0, y: 0 })
    }
}

//! A client that calls operations by name through a node in another region, and validates each response.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use super::Operation;
use super::reference::Reference;
use crate::world::{Answer, US, World};

pub struct Walk<'w> {
    pub world: &'w World,
    /// The API key to send.
    pub key: String,
    /// The response status of each operation called so far.
    pub served: BTreeMap<String, u16>,
    operations: &'w [Operation],
    reference: Reference,
    parameters: BTreeMap<String, String>,
}

impl<'w> Walk<'w> {
    pub fn new(world: &'w World, operations: &'w [Operation]) -> Walk<'w> {
        let key = world.cluster.ready.api_key.clone();
        Walk {
            world,
            key,
            served: BTreeMap::new(),
            operations,
            reference: Reference::ours(),
            parameters: BTreeMap::new(),
        }
    }

    /// Sets the value of a path parameter for subsequent requests.
    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.parameters.insert(format!("{{{name}}}"), value.into().as_str().expect(name).to_owned());
    }

    /// Creates a resource and binds its ID to the path parameter.
    pub fn make(&mut self, parameter: &str, request: &str, body: Value) {
        let made = self.send(request, body);
        self.set(parameter, made["id"].clone());
    }

    pub fn ask(&mut self, request: &str) -> Value {
        self.send(request, Value::Null)
    }

    /// Calls `request` once for each whitespace-separated path suffix.
    pub fn ask_below(&mut self, request: &str, words: &str) {
        for rest in words.split_whitespace() {
            self.ask(&format!("{request}/{rest}"));
        }
    }

    pub fn send(&mut self, request: &str, body: Value) -> Value {
        let name = request.split('?').next().unwrap();
        let operation = self.operations.iter().find(|operation| operation.name() == name).expect(name);
        let answer = self.answer(request, body);
        assert_eq!(Some(answer.status), operation.status, "{request}: {}", answer.body);
        let value = serde_json::from_str(&answer.body).unwrap_or(Value::String(answer.body));
        if let Some(model) = &operation.model {
            self.reference.check(model, &value, name);
        }
        self.served.insert(name.to_owned(), answer.status);
        value
    }

    pub fn until(&self, request: &str, state: &str) {
        self.world.eventually(Duration::from_secs(120), || {
            let shown = self.answer(request, Value::Null).json();
            (shown["state"] == state, shown)
        });
    }

    fn answer(&self, request: &str, body: Value) -> Answer {
        let (method, path) = request.split_once(' ').unwrap();
        let path =
            self.parameters.iter().fold(path.to_owned(), |path, (name, value)| path.replace(name, value));
        let url = format!("{}{path}", self.world.cluster.api(US));
        let request = self.world.http.request(method.parse().unwrap(), url).bearer_auth(&self.key);
        self.world.send(if body.is_null() { request } else { request.json(&body) })
    }
}

//! A client that calls operations by name through a node in another region, and validates each response.

use std::collections::BTreeMap;

use atoll_wait::TIMEOUT;
use serde_json::Value;

use super::Operation;
use super::reference::Reference;
use crate::harness::world::{TestResponse, US, World};

pub struct CoverageClient<'w> {
    pub world: &'w World,
    /// The API key to send.
    pub key: String,
    /// The response status of each operation called so far.
    pub served: BTreeMap<String, u16>,
    operations: &'w [Operation],
    reference: Reference,
    parameters: BTreeMap<String, String>,
}

impl<'w> CoverageClient<'w> {
    pub fn new(world: &'w World, operations: &'w [Operation]) -> CoverageClient<'w> {
        let key = world.cluster.ready.api_key.clone();
        CoverageClient {
            world,
            key,
            served: BTreeMap::new(),
            operations,
            reference: Reference::load(),
            parameters: BTreeMap::new(),
        }
    }

    /// Sets the value of a path parameter for subsequent requests.
    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.parameters.insert(format!("{{{name}}}"), value.into().as_str().expect(name).to_owned());
    }

    /// Creates a resource and binds its ID to the path parameter.
    pub fn create(&mut self, parameter: &str, request: &str, body: Value) {
        let created = self.send(request, body);
        self.set(parameter, created["id"].clone());
    }

    pub fn call(&mut self, request: &str) -> Value {
        self.send(request, Value::Null)
    }

    /// Calls `request` once for each whitespace-separated path suffix.
    pub fn call_each(&mut self, request: &str, suffixes: &str) {
        for suffix in suffixes.split_whitespace() {
            self.call(&format!("{request}/{suffix}"));
        }
    }

    pub fn send(&mut self, request: &str, body: Value) -> Value {
        let name = request.split('?').next().unwrap();
        let operation = self.operations.iter().find(|operation| operation.name() == name).expect(name);
        let response = self.execute(request, body);
        assert_eq!(Some(response.status), operation.status, "{request}: {}", response.body);
        let value = serde_json::from_str(&response.body).unwrap_or(Value::String(response.body));
        if let Some(model) = &operation.model {
            self.reference.check(model, &value, name);
        }
        self.served.insert(name.to_owned(), response.status);
        value
    }

    pub fn wait_for_state(&self, request: &str, state: &str) {
        self.world.eventually(TIMEOUT, || {
            let info = self.execute(request, Value::Null).json();
            (info["state"] == state, info)
        });
    }

    fn execute(&self, request: &str, body: Value) -> TestResponse {
        let (method, path) = request.split_once(' ').unwrap();
        let path =
            self.parameters.iter().fold(path.to_owned(), |path, (name, value)| path.replace(name, value));
        let url = format!("{}{path}", self.world.cluster.api(US));
        let request = self.world.http.request(method.parse().unwrap(), url).bearer_auth(&self.key);
        self.world.send(if body.is_null() { request } else { request.json(&body) })
    }
}

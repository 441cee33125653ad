//! Serves MCP over stdio or HTTP.

use std::io;
use std::sync::Arc;

use axum::Router;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, HeaderName};
use rmcp::model::{
    CallToolRequestParams, CallToolResponse, CallToolResult, ContentBlock, Implementation, ListToolsResult,
    PaginatedRequestParams, ServerCapabilities, ServerConfig, Tool,
};
use rmcp::service::RequestContext;
use rmcp::transport::streamable_http_server::session::never::NeverSessionManager;
use rmcp::transport::streamable_http_server::{StreamableHttpServerConfig, StreamableHttpService};
use rmcp::{ErrorData, RoleServer, ServerHandler, ServiceExt};
use tokio_util::sync::CancellationToken;

use crate::cluster::{Cluster, HttpClients};
use crate::tools;

const INSTRUCTIONS: &str = "Sandboxes are isolated Linux environments for running untrusted code. Create one with \
                            create_sandbox, refer to it by ID or name, and delete it with destroy_sandbox when you are done. \
                            Files survive a stop, but processes do not. For a desktop, create the sandbox from a snapshot such \
                            as atoll-desktop, and call computer_use_start first.";

#[derive(Clone)]
pub struct Server {
    caller: Caller,
}

/// The headers from which the API builds URLs for the client. Only the edge can set them.
const FORWARDED_HEADERS: [&str; 2] = ["x-forwarded-proto", "x-forwarded-host"];

#[derive(Clone)]
enum Caller {
    Fixed(Cluster),
    /// Each request carries its own key, which the API or the edge validates.
    PerRequest(HttpClients),
}

impl Caller {
    fn cluster(&self, context: &RequestContext<RoleServer>) -> Result<Cluster, ErrorData> {
        match self {
            Caller::Fixed(cluster) => Ok(cluster.for_call()),
            Caller::PerRequest(clients) => {
                let empty = HeaderMap::new();
                let headers = context.extensions.get::<Parts>().map_or(&empty, |parts| &parts.headers);
                let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
                let key = authorization.and_then(|value| value.split_once(' ')).map(|(_, key)| key.trim());
                let key = key.ok_or_else(|| {
                    ErrorData::invalid_request("no API key: send it as a bearer token", None)
                })?;
                let forwarded = FORWARDED_HEADERS
                    .into_iter()
                    .filter_map(|name| Some((HeaderName::from_static(name), headers.get(name)?.clone())));
                Ok(Cluster::new(clients.clone(), key).with_headers(forwarded.collect()))
            }
        }
    }
}

impl ServerHandler for Server {
    fn get_info(&self) -> ServerConfig {
        ServerConfig::new(ServerCapabilities::builder().enable_tools().build())
            .with_server_info(Implementation::new("atoll", env!("CARGO_PKG_VERSION")))
            .with_instructions(INSTRUCTIONS)
    }

    fn get_tool(&self, name: &str) -> Option<Tool> {
        tools::find(name).map(tools::Tool::definition)
    }

    async fn list_tools(
        &self,
        _page: Option<PaginatedRequestParams>,
        _context: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        Ok(ListToolsResult::with_all_items(tools::all().map(tools::Tool::definition).collect()))
    }

    async fn call_tool(
        &self,
        call: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        let tool = tools::find(&call.name)
            .ok_or_else(|| ErrorData::invalid_params(format!("there is no tool {}", call.name), None))?;
        let cluster = self.caller.cluster(&context)?;
        let outcome = async {
            let arguments = tool.parse_arguments(call.arguments.unwrap_or_default())?;
            tool.call(&cluster, &arguments).await
        };
        let result = tokio_util::future::FutureExt::with_cancellation_token(outcome, &context.ct);
        Ok(match result.await {
            Some(Ok(mut content)) => {
                let warnings = cluster.take_warnings().into_iter();
                content.extend(warnings.map(|text| ContentBlock::text(format!("Warning: {text}"))));
                CallToolResult::success(content)
            }
            Some(Err(failure)) => CallToolResult::error(vec![ContentBlock::text(failure.to_string())]),
            None => CallToolResult::error(vec![ContentBlock::text("cancelled")]),
        }
        .into())
    }
}

/// Serves MCP over stdio until the client disconnects.
pub async fn serve_stdio(cluster: Cluster) -> io::Result<()> {
    let server = Server { caller: Caller::Fixed(cluster) };
    let running = server.serve(rmcp::transport::stdio()).await.map_err(io::Error::other)?;
    running.waiting().await.map(drop).map_err(io::Error::other)
}

/// Returns a node's `/mcp` route. It is stateless, so any node can handle any request.
pub fn router(clients: HttpClients, shutdown: CancellationToken) -> Router {
    let caller = Caller::PerRequest(clients);
    let config = StreamableHttpServerConfig::default()
        .with_legacy_session_mode(false)
        // Host checks are unnecessary because every request needs a key, which third-party pages do not have.
        .disable_allowed_hosts()
        .with_cancellation_token(shutdown);
    let sessions = Arc::<NeverSessionManager>::default();
    let service = StreamableHttpService::new(move || Ok(Server { caller: caller.clone() }), sessions, config);
    Router::new().route_service("/mcp", service)
}

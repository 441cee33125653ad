//! Webhook management for organization owners. The first four operations exist for compatibility with the
//! public API, which delegates webhooks to an external service. Atoll's webhooks need no initialization and
//! are managed in the dashboard.

use atoll_api::webhooks::MessageId;
use atoll_api_rest::{
    CreateWebhookEndpoint, ErrorBody, NewWebhookEndpoint, ResendWebhookMessage, Timestamp,
    UpdateWebhookEndpoint, WebhookAppPortalAccess, WebhookAttempt, WebhookDelivery, WebhookDeliveryState,
    WebhookEndpoint, WebhookInitializationStatus, WebhookMessage, WebhookMessages, WebhookSecret,
    WebhookTest,
};
use atoll_consensus::state::cluster::{WebhookChange, WebhookRecord};
use atoll_consensus::state::outbox::{Attempt, Delivery, DeliveryState, Message};
use atoll_ops::webhook_payload::Payload;
use atoll_ops::{EndpointSecret, MessageFilter, webhooks as ops};
use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use uuid::Uuid;

use super::tenancy::organizations::{find_organization, organization_param};
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};
use crate::common::present::with_unreachable_regions;

const DESCRIPTION_CHARS_MAX: usize = 1_000;
const MESSAGES_MAX: i64 = 200;

/// Returns the URL of the dashboard's webhook page.
#[utoipa::path(
    post, path = "/webhooks/organizations/{organizationId}/app-portal-access", operation_id = "WebhookController_getAppPortalAccess", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = WebhookAppPortalAccess), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn portal(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Json<WebhookAppPortalAccess>, ApiError> {
    find_organization(&state, &requester.caller, organization_param(&path)?).await?;
    let url = format!("{}/dashboard/webhooks", requester.base_url.base());
    Ok(Json(WebhookAppPortalAccess { token: String::new(), url }))
}

#[utoipa::path(
    get, path = "/webhooks/organizations/{organizationId}/initialization-status", operation_id = "WebhookController_getInitializationStatus", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = WebhookInitializationStatus), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn status(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Json<WebhookInitializationStatus>, ApiError> {
    Ok(Json(initialization_status(&state, &requester, &path).await?))
}

/// Does nothing: every organization has webhooks from the beginning.
#[utoipa::path(
    post, path = "/webhooks/organizations/{organizationId}/initialize", operation_id = "WebhookController_initializeWebhooks", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 201, body = WebhookInitializationStatus), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn initialize(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<(StatusCode, Json<WebhookInitializationStatus>), ApiError> {
    Ok((StatusCode::CREATED, Json(initialization_status(&state, &requester, &path).await?)))
}

/// Makes every region reload the organization's endpoints.
#[utoipa::path(
    post, path = "/webhooks/organizations/{organizationId}/refresh-endpoints", operation_id = "WebhookController_refreshEndpoints", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn refresh(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::RefreshWebhooks { organization_id: organization_param(&path)? }).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[utoipa::path(
    get, path = "/webhooks/organizations/{organizationId}/endpoints", operation_id = "listWebhookEndpoints", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = [WebhookEndpoint]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Vec<WebhookEndpoint>>, ApiError> {
    let all = requester.perform(ops::ListWebhooks { organization_id: organization_param(&path)? }).await?;
    Ok(Json(all.into_iter().map(endpoint).collect()))
}

/// Creates an endpoint, which receives future events.
#[utoipa::path(
    post, path = "/webhooks/organizations/{organizationId}/endpoints", operation_id = "createWebhookEndpoint", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = CreateWebhookEndpoint,
    responses((status = 201, body = NewWebhookEndpoint), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    requester: Requester,
    path: PathParams,
    Body(body): Body<CreateWebhookEndpoint>,
) -> Result<(StatusCode, Json<NewWebhookEndpoint>), ApiError> {
    if body.url.trim().is_empty() {
        return Err(ApiError::Invalid("url is required, such as https://example.org/hook".to_owned()));
    }
    let op = ops::CreateWebhook {
        organization_id: organization_param(&path)?,
        url: body.url,
        description: validate_description(body.description)?,
        events: body.events,
        enabled: body.enabled.unwrap_or(true),
    };
    let created = requester.perform(op).await?;
    let endpoint = endpoint((created.webhook_id, created.record));
    Ok((StatusCode::CREATED, Json(NewWebhookEndpoint { endpoint, secret: created.secret.0 })))
}

#[utoipa::path(
    get, path = "/webhooks/organizations/{organizationId}/endpoints/{endpointId}", operation_id = "getWebhookEndpoint", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("endpointId" = String, Path)),
    responses((status = 200, body = WebhookEndpoint), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<WebhookEndpoint>, ApiError> {
    let (organization_id, webhook_id) = (organization_param(&path)?, id(&path)?);
    Ok(Json(endpoint(requester.perform(ops::GetWebhook { organization_id, webhook_id }).await?)))
}

#[utoipa::path(
    patch, path = "/webhooks/organizations/{organizationId}/endpoints/{endpointId}", operation_id = "updateWebhookEndpoint", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("endpointId" = String, Path)), request_body = UpdateWebhookEndpoint,
    responses((status = 200, body = WebhookEndpoint), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateWebhookEndpoint>,
) -> Result<Json<WebhookEndpoint>, ApiError> {
    let UpdateWebhookEndpoint { url, description, events, enabled } = body;
    let description = description.map(validate_description).transpose()?;
    let change = WebhookChange { url, description, events, enabled };
    let (organization_id, webhook_id) = (organization_param(&path)?, id(&path)?);
    Ok(Json(endpoint(requester.perform(ops::ReviseWebhook { organization_id, webhook_id, change }).await?)))
}

/// Deletes an endpoint and cancels its pending deliveries.
#[utoipa::path(
    delete, path = "/webhooks/organizations/{organizationId}/endpoints/{endpointId}", operation_id = "deleteWebhookEndpoint", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("endpointId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let (organization_id, webhook_id) = (organization_param(&path)?, id(&path)?);
    requester.perform(ops::DeleteWebhook { organization_id, webhook_id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the endpoint's signing secret.
#[utoipa::path(
    get, path = "/webhooks/organizations/{organizationId}/endpoints/{endpointId}/secret", operation_id = "getWebhookEndpointSecret", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("endpointId" = String, Path)),
    responses((status = 200, body = WebhookSecret), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn secret(requester: Requester, path: PathParams) -> Result<Json<WebhookSecret>, ApiError> {
    let (organization_id, webhook_id) = (organization_param(&path)?, id(&path)?);
    Ok(Json(secret_dto(requester.perform(ops::RevealSecret { organization_id, webhook_id }).await?)))
}

/// Rotates the signing secret. Messages are signed with both secrets for a day.
#[utoipa::path(
    post, path = "/webhooks/organizations/{organizationId}/endpoints/{endpointId}/secret/rotate", operation_id = "rotateWebhookEndpointSecret", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("endpointId" = String, Path)),
    responses((status = 200, body = WebhookSecret), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn rotate_secret(
    requester: Requester,
    path: PathParams,
) -> Result<Json<WebhookSecret>, ApiError> {
    let (organization_id, webhook_id) = (organization_param(&path)?, id(&path)?);
    Ok(Json(secret_dto(requester.perform(ops::RotateSecret { organization_id, webhook_id }).await?)))
}

/// Sends the event `webhook.test` to the endpoint, once, also if it is disabled.
#[utoipa::path(
    post, path = "/webhooks/organizations/{organizationId}/endpoints/{endpointId}/test", operation_id = "testWebhookEndpoint", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("endpointId" = String, Path)),
    responses((status = 202, body = WebhookTest), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn test(
    requester: Requester,
    path: PathParams,
) -> Result<(StatusCode, Json<WebhookTest>), ApiError> {
    let (organization_id, webhook_id) = (organization_param(&path)?, id(&path)?);
    let message_id = requester.perform(ops::TestWebhook { organization_id, webhook_id }).await?;
    Ok((StatusCode::ACCEPTED, Json(WebhookTest { message_id: message_id.to_string() })))
}

/// Lists the newest messages with the attempts to deliver them.
#[utoipa::path(
    get, path = "/webhooks/organizations/{organizationId}/messages", operation_id = "listWebhookMessages", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("limit" = Option<u32>, Query)),
    responses((status = 200, body = WebhookMessages), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn messages(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Response, ApiError> {
    list_messages(&requester, &path, &queries, MessageFilter::All).await
}

/// Lists messages whose delivery has failed permanently. They are kept for a week.
#[utoipa::path(
    get, path = "/webhooks/organizations/{organizationId}/dead-letters", operation_id = "listWebhookDeadLetters", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("limit" = Option<u32>, Query)),
    responses((status = 200, body = WebhookMessages), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn dead_letters(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Response, ApiError> {
    list_messages(&requester, &path, &queries, MessageFilter::GivenUp).await
}

/// Sends a message again at once, under the same id.
#[utoipa::path(
    post, path = "/webhooks/organizations/{organizationId}/messages/{messageId}/resend", operation_id = "resendWebhookMessage", tag = "webhooks", security(("bearer" = [])),
    params(("organizationId" = String, Path), ("messageId" = String, Path)), request_body = ResendWebhookMessage,
    responses((status = 202), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn resend(
    requester: Requester,
    path: PathParams,
    Body(body): Body<ResendWebhookMessage>,
) -> Result<StatusCode, ApiError> {
    let text = path.text("messageId")?;
    let message_id = text.parse().map_err(|_| ApiError::NotFound(format!("Message {text} not found")))?;
    let (organization_id, webhook_id) = (organization_param(&path)?, body.endpoint_id);
    requester.perform(ops::ResendMessage { organization_id, message_id, webhook_id }).await?;
    Ok(StatusCode::ACCEPTED)
}

async fn list_messages(
    requester: &Requester,
    path: &PathParams,
    queries: &QueryParams,
    filter: MessageFilter,
) -> Result<Response, ApiError> {
    let organization_id = organization_param(path)?;
    let limit = queries.number("limit", 1..=MESSAGES_MAX)?.unwrap_or(50) as u32;
    let page = requester.perform(ops::ListMessages { organization_id, filter, limit }).await?;
    let items = page.messages.into_iter().filter_map(|(id, message)| {
        let payload = Payload::from_message(organization_id, &message)?;
        Some(message_dto(id, message, payload))
    });
    let response = Json(WebhookMessages { items: items.collect(), dropped: page.dropped });
    Ok(with_unreachable_regions(response.into_response(), &page.unreachable_regions))
}

async fn initialization_status(
    state: &RestState,
    requester: &Requester,
    path: &PathParams,
) -> Result<WebhookInitializationStatus, ApiError> {
    let organization = find_organization(state, &requester.caller, organization_param(path)?).await?;
    Ok(WebhookInitializationStatus {
        organization_id: organization.id,
        svix_application_id: Some(organization.id.to_string()),
        last_error: None,
        retry_count: 0,
        created_at: organization.created_at,
        updated_at: organization.updated_at,
    })
}

fn id(path: &PathParams) -> Result<Uuid, ApiError> {
    let text = path.text("endpointId")?;
    text.parse().map_err(|_| ApiError::NotFound(format!("Webhook endpoint {text} not found")))
}

fn validate_description(text: String) -> Result<String, ApiError> {
    match text.chars().count() > DESCRIPTION_CHARS_MAX {
        false => Ok(text),
        true => {
            Err(ApiError::Invalid(format!("description must be at most {DESCRIPTION_CHARS_MAX} characters")))
        }
    }
}

fn endpoint((id, webhook): (Uuid, WebhookRecord)) -> WebhookEndpoint {
    WebhookEndpoint {
        id,
        organization_id: webhook.organization_id,
        url: webhook.url,
        description: webhook.description,
        events: webhook.events,
        enabled: webhook.enabled,
        disabled_reason: webhook.disabled_because,
        created_at: Timestamp(webhook.created_at_ms),
        updated_at: Timestamp(webhook.updated_at_ms),
    }
}

fn secret_dto(secret: EndpointSecret) -> WebhookSecret {
    WebhookSecret { secret: secret.secret.0, previous_signs_until: secret.previous_until_ms.map(Timestamp) }
}

fn message_dto(id: MessageId, message: Message, payload: Payload) -> WebhookMessage {
    let deliveries: Vec<WebhookDelivery> = message.deliveries.into_iter().map(delivery).collect();
    let has = |state| deliveries.iter().any(|delivery| delivery.state == state);
    let state = if deliveries.is_empty() || has(WebhookDeliveryState::Waiting) {
        WebhookDeliveryState::Waiting
    } else if has(WebhookDeliveryState::Failed) {
        WebhookDeliveryState::Failed
    } else {
        WebhookDeliveryState::Delivered
    };
    WebhookMessage {
        id: id.to_string(),
        event: payload.event_name().to_owned(),
        state,
        payload: payload.body,
        deliveries,
        created_at: Timestamp(message.at_ms),
    }
}

fn delivery((endpoint_id, delivery): (Uuid, Delivery)) -> WebhookDelivery {
    let (state, next_attempt_at) = match delivery.next {
        DeliveryState::At { at_ms } => (WebhookDeliveryState::Waiting, Some(Timestamp(at_ms))),
        DeliveryState::Delivered => (WebhookDeliveryState::Delivered, None),
        DeliveryState::GivenUp => (WebhookDeliveryState::Failed, None),
    };
    let attempt = |attempt: Attempt| WebhookAttempt {
        at: Timestamp(attempt.at_ms),
        duration_ms: attempt.took_ms,
        status_code: attempt.status,
        error: attempt.error,
    };
    let attempts = delivery.attempts.into_iter().map(attempt).collect();
    WebhookDelivery { endpoint_id, state, next_attempt_at, attempts }
}

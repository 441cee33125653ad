// The API client. Its types are generated from OpenAPI, so a changed route fails the build.

import { notifications } from '@mantine/notifications'
import createClient, { type Middleware } from 'openapi-fetch'

import { getAuthHeaders } from '../session'
import type { components, paths } from './schema'
import { parseWarnings } from './warnings'

type Schemas = components['schemas']
export type Sandbox = Schemas['Sandbox']
export type CreateSandboxRequest = Schemas['CreateSandbox']
export type SandboxListItem = Schemas['SandboxListItem']
export type SandboxState = Schemas['SandboxState']
export type Checkpoint = Schemas['Checkpoint']
export type FileChange = Schemas['FileChange']
export type Snapshot = Schemas['SnapshotDto']
export type Volume = Schemas['VolumeDto']
export type SshToken = Schemas['SshTokenInfo']
export type Secret = Schemas['Secret']
export type Service = Schemas['Service']
export type ServiceSpec = Schemas['ServiceSpec']
export type EgressEvent = Schemas['EgressEvent']
export type EgressPolicy = Schemas['EgressPolicyDto']
export type EgressPolicyUpdate = Schemas['UpdateEgressPolicy']
export type EgressRuleSet = Schemas['EgressRuleSet']
export type ApiKey = Schemas['ApiKeyList']
export type Registry = Schemas['DockerRegistry']
export type Organization = Schemas['Organization']
export type User = Schemas['User']
export type Member = Schemas['OrganizationUser']
export type Role = Schemas['OrganizationRole']
export type Invitation = Schemas['OrganizationInvitation']
export type AuditEntry = Schemas['AuditLog']
export type Usage = Schemas['OrganizationUsageOverview']
export type WebhookEndpoint = Schemas['WebhookEndpoint']
export type WebhookEvent = Schemas['WebhookEvent']
export type WebhookMessage = Schemas['WebhookMessage']
export type Cluster = Schemas['Cluster']
export type ClusterGroup = Schemas['ClusterGroup']
export type Replication = Schemas['ReplicationStatus']
export type ClusterNode = Schemas['ClusterNode']

export class ApiError extends Error {
  constructor(
    message: string,
    readonly status: number,
  ) {
    super(message)
  }
}

export const isForbidden = (error: unknown): boolean => error instanceof ApiError && error.status === 403

/** Converts an error response into an `ApiError` with the server's message. */
async function toApiError(response: Response): Promise<ApiError> {
  const body: unknown = await response.json().catch(() => null)
  const rawMessage = body && typeof body === 'object' && 'message' in body ? body.message : null
  const message = Array.isArray(rawMessage) ? rawMessage.join(', ') : rawMessage
  return new ApiError(typeof message === 'string' ? message : `The request failed with status ${response.status}.`, response.status)
}

const middleware: Middleware = {
  async onRequest({ request }) {
    for (const [name, value] of Object.entries(await getAuthHeaders())) request.headers.set(name, value)
    return request
  },
  async onResponse({ response }) {
    if (!response.ok) throw await toApiError(response)
    for (const message of parseWarnings(response.headers.get('warning'))) {
      notifications.show({ id: message, color: 'yellow', title: 'Warning', message, autoClose: false, closeButtonProps: { 'aria-label': 'Dismiss' } })
    }
    return undefined
  },
}

export const api = createClient<paths>({ baseUrl: '/api' })
api.use(middleware)

/** Creates a signed preview URL for a port. */
export async function createSignedPreviewUrl(sandboxIdOrName: string, port: number, expiresInSeconds: number): Promise<string> {
  const params = { path: { sandboxIdOrName, port }, query: { expiresInSeconds } }
  return (await unwrap(api.GET('/sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url', { params }))).url
}

/** Returns the response body. The middleware has already thrown for error responses. */
export async function unwrap<T>(response: Promise<{ data?: T }>): Promise<T> {
  const { data } = await response
  return data as T
}

/** Calls a route that has no generated types. */
export async function fetchWithAuth(path: string, init: RequestInit = {}): Promise<Response> {
  const response = await fetch(path, { ...init, headers: { ...(await getAuthHeaders()), ...init.headers }, redirect: 'error' })
  if (!response.ok) throw await toApiError(response)
  return response
}

/** Viewing a sandbox must not reset its idle timer. */
const SKIP_ACTIVITY_HEADERS = { 'x-daytona-skip-last-activity-update': 'true' }

/** Calls the toolbox, a sandbox's API for files and processes. Requests without a `method` do not count as activity. */
export function fetchToolbox(sandboxId: string, path: string, init: RequestInit = {}): Promise<Response> {
  return fetchWithAuth(`/toolbox/${sandboxId}${path}`, { ...init, headers: { ...(init.method ? {} : SKIP_ACTIVITY_HEADERS), ...init.headers } })
}

// The API client. Its types are generated from OpenAPI, so a changed route fails the build.

import createClient, { type Middleware } from 'openapi-fetch'

import { credentials } from '../session'
import type { components, paths } from './schema'

type Schemas = components['schemas']
export type Sandbox = Schemas['Sandbox']
export type CreateSandboxRequest = Schemas['CreateSandbox']
export type SandboxListItem = Schemas['SandboxListItem']
export type SandboxState = Schemas['SandboxState']
export type Snapshot = Schemas['SnapshotDto']
export type Volume = Schemas['VolumeDto']
export type Secret = Schemas['Secret']
export type Key = Schemas['ApiKeyList']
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
async function failure(response: Response): Promise<ApiError> {
  const body: unknown = await response.json().catch(() => null)
  const said = body && typeof body === 'object' && 'message' in body ? body.message : null
  const message = Array.isArray(said) ? said.join(', ') : said
  return new ApiError(typeof message === 'string' ? message : `The request failed with status ${response.status}.`, response.status)
}

const middleware: Middleware = {
  async onRequest({ request }) {
    for (const [name, value] of Object.entries(await credentials())) request.headers.set(name, value)
    return request
  },
  async onResponse({ response }) {
    if (!response.ok) throw await failure(response)
    return undefined
  },
}

export const api = createClient<paths>({ baseUrl: '/api' })
api.use(middleware)

/** Fetches all pages of snapshots. */
export async function allSnapshots(): Promise<Snapshot[]> {
  const items: Snapshot[] = []
  for (let page = 1, pages = 1; page <= pages; page++) {
    const part = await bodyOf(api.GET('/snapshots', { params: { query: { page, limit: 200 } } }))
    items.push(...part.items)
    pages = part.totalPages
  }
  return items
}

/** Creates a signed preview URL for a port. */
export async function signedLink(sandboxIdOrName: string, port: number, expiresInSeconds: number): Promise<string> {
  const params = { path: { sandboxIdOrName, port }, query: { expiresInSeconds } }
  return (await bodyOf(api.GET('/sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url', { params }))).url
}

/** Returns the response body. The middleware has already thrown for error responses. */
export async function bodyOf<T>(response: Promise<{ data?: T }>): Promise<T> {
  const { data } = await response
  return data as T
}

/** Calls a route that has no generated types. */
export async function request(path: string, init: RequestInit = {}): Promise<Response> {
  const response = await fetch(path, { ...init, headers: { ...(await credentials()), ...init.headers }, redirect: 'error' })
  if (!response.ok) throw await failure(response)
  return response
}

/** Viewing a sandbox must not reset its idle timer. */
const SKIP_ACTIVITY = { 'x-daytona-skip-last-activity-update': 'true' }

export function toolbox(sandboxId: string, path: string, init: RequestInit = {}): Promise<Response> {
  return request(`/toolbox/${sandboxId}${path}`, { ...init, headers: { ...(init.method ? {} : SKIP_ACTIVITY), ...init.headers } })
}

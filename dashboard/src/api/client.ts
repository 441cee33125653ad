// The node's API, with types made from its own description: a route that changes breaks the build and not the page.

import createClient, { type Middleware } from 'openapi-fetch'

import { credentials } from '../session'
import type { components, paths } from './schema'

type Schemas = components['schemas']
export type Sandbox = Schemas['Sandbox']
export type SandboxListItem = Schemas['SandboxListItem']
export type SandboxState = Schemas['SandboxState']
export type Snapshot = Schemas['SnapshotDto']
export type Volume = Schemas['VolumeDto']
export type Secret = Schemas['Secret']
export type Key = Schemas['ApiKeyList']
export type Registry = Schemas['DockerRegistry']
export type Organization = Schemas['Organization']
export type Member = Schemas['OrganizationUser']
export type Role = Schemas['OrganizationRole']
export type Invitation = Schemas['OrganizationInvitation']
export type AuditEntry = Schemas['AuditLog']
export type Usage = Schemas['OrganizationUsageOverview']
export type WebhookEndpoint = Schemas['WebhookEndpoint']
export type WebhookEvent = Schemas['WebhookEvent']
export type WebhookMessage = Schemas['WebhookMessage']
export type Cluster = Schemas['Cluster']
export type ClusterNode = Schemas['ClusterNode']

export class ApiError extends Error {
  constructor(
    message: string,
    readonly status: number,
  ) {
    super(message)
  }
}

/** What a node says went wrong, in its own words. */
async function failure(response: Response): Promise<ApiError> {
  const body: unknown = await response.json().catch(() => null)
  const said = body && typeof body === 'object' && 'message' in body ? body.message : null
  const message = Array.isArray(said) ? said.join(', ') : said
  return new ApiError(typeof message === 'string' ? message : `The node answered ${response.status}.`, response.status)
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

/** Every snapshot, however many pages they fill. */
export async function allSnapshots(): Promise<Snapshot[]> {
  const items: Snapshot[] = []
  for (let page = 1, pages = 1; page <= pages; page++) {
    const part = await got(api.GET('/snapshots', { params: { query: { page, limit: 200 } } }))
    items.push(...part.items)
    pages = part.totalPages
  }
  return items
}

/** Opens a port for whoever has it, for so long. */
export async function signedLink(sandboxIdOrName: string, port: number, expiresInSeconds: number): Promise<string> {
  const params = { path: { sandboxIdOrName, port }, query: { expiresInSeconds } }
  return (await got(api.GET('/sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url', { params }))).url
}

/** The answer's body. Failures were thrown before. */
export async function got<T>(answer: Promise<{ data?: T }>): Promise<T> {
  const { data } = await answer
  return data as T
}

/** Whoever only looks does not keep a sandbox from being stopped as idle. */
const LOOKS = { 'x-daytona-skip-last-activity-update': 'true' }

/** Asks a sandbox's toolbox, which has no description of its own. */
export async function toolbox(sandboxId: string, path: string, init: RequestInit = {}): Promise<Response> {
  const headers = { ...(await credentials()), ...(init.method ? {} : LOOKS), ...init.headers }
  const response = await fetch(`/toolbox/${sandboxId}${path}`, { ...init, headers, redirect: 'error' })
  if (!response.ok) throw await failure(response)
  return response
}

// Queries that several pages share.

import { api, unwrap } from './client'
import { getOrganizationId } from './organization'

const organizationParams = async () => ({ params: { path: { organizationId: await getOrganizationId() } } })
const defineQuery = <T>(key: string, request: () => Promise<{ data?: T }>) => ({ queryKey: [key], queryFn: () => unwrap(request()) })

/** One page of the snapshots whose names contain `name`, most recently used first. */
export const snapshotsQuery = (name = '', page = 1) => ({
  queryKey: ['snapshots', name, page],
  queryFn: () => unwrap(api.GET('/snapshots', { params: { query: { name: name || undefined, page } } })),
})
export const volumesQuery = defineQuery('volumes', () => api.GET('/volumes'))
export const secretsQuery = defineQuery('secrets', () => api.GET('/secret'))
export const registriesQuery = defineQuery('registries', () => api.GET('/docker-registry'))
export const apiKeysQuery = defineQuery('keys', () => api.GET('/api-keys'))
export const membersQuery = defineQuery('members', async () => api.GET('/organizations/{organizationId}/users', await organizationParams()))
export const rolesQuery = defineQuery('roles', async () => api.GET('/organizations/{organizationId}/roles', await organizationParams()))
export const quotasQuery = defineQuery('quotas', async () => api.GET('/organizations/{organizationId}/usage', await organizationParams()))
export const dailyUsageQuery = defineQuery('daily-usage', async () => api.GET('/organizations/{organizationId}/usage/days', await organizationParams()))

export const ruleSetsQuery = { queryKey: ['egress', 'rule-sets'], queryFn: () => unwrap(api.GET('/egress-rule-sets')) }

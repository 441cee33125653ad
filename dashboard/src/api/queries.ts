// Queries that several pages share.

import { allSnapshots, api, bodyOf } from './client'
import { organizationId } from './organization'

const inOrganization = async () => ({ params: { path: { organizationId: await organizationId() } } })
const query = <T>(key: string, request: () => Promise<{ data?: T }>) => ({ queryKey: [key], queryFn: () => bodyOf(request()) })

export const SNAPSHOTS = { queryKey: ['snapshots'], queryFn: allSnapshots }
export const VOLUMES = query('volumes', () => api.GET('/volumes'))
export const SECRETS = query('secrets', () => api.GET('/secret'))
export const REGISTRIES = query('registries', () => api.GET('/docker-registry'))
export const KEYS = query('keys', () => api.GET('/api-keys'))
export const MEMBERS = query('members', async () => api.GET('/organizations/{organizationId}/users', await inOrganization()))
export const ROLES = query('roles', async () => api.GET('/organizations/{organizationId}/roles', await inOrganization()))
export const QUOTAS = query('quotas', async () => api.GET('/organizations/{organizationId}/usage', await inOrganization()))
export const DAILY_USAGE = query('daily-usage', async () => api.GET('/organizations/{organizationId}/usage/days', await inOrganization()))

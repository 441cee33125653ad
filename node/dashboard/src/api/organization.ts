// The current organization.

import { canSwitchOrganization, getSelectedOrganizationId, resetOrganization } from '../session'
import { type Organization, api, unwrap } from './client'

/** Lists the user's organizations. */
export async function fetchOrganizations(): Promise<Organization[]> {
  const organizations = await unwrap(api.GET('/organizations'))
  const selectedId = getSelectedOrganizationId()
  // The user was removed from the selected organization.
  if (selectedId && !organizations.some(({ id }) => id === selectedId)) resetOrganization()
  return organizations
}

function findCurrentOrganization(organizations: Organization[]): Organization | undefined {
  return organizations.find(({ id }) => id === getSelectedOrganizationId()) ?? organizations.find(({ personal }) => personal) ?? organizations[0]
}

async function fetchOrganizationId(): Promise<string> {
  if (!canSwitchOrganization()) return (await unwrap(api.GET('/api-keys/current'))).organizationId
  const organization = findCurrentOrganization(await fetchOrganizations())
  if (!organization) throw new Error('You are not a member of any organization.')
  return organization.id
}

let cachedId: Promise<string> | undefined

/** Returns the current organization's ID. It can be cached, because switching organizations reloads the page. */
export function getOrganizationId(): Promise<string> {
  cachedId ??= fetchOrganizationId().catch((error: unknown) => {
    cachedId = undefined
    throw error
  })
  return cachedId
}

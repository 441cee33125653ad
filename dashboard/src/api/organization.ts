// The current organization.

import { choosesOrganization, chosenOrganization, leaveOrganization } from '../session'
import { type Organization, api, bodyOf } from './client'

/** Lists the user's organizations. */
export async function organizations(): Promise<Organization[]> {
  const all = await bodyOf(api.GET('/organizations'))
  const chosen = chosenOrganization()
  // The user was removed from the selected organization.
  if (chosen && !all.some(({ id }) => id === chosen)) leaveOrganization()
  return all
}

function current(all: Organization[]): Organization | undefined {
  return all.find(({ id }) => id === chosenOrganization()) ?? all.find(({ personal }) => personal) ?? all[0]
}

async function find(): Promise<string> {
  if (!choosesOrganization()) return (await bodyOf(api.GET('/api-keys/current'))).organizationId
  const found = current(await organizations())
  if (!found) throw new Error('You are not a member of any organization.')
  return found.id
}

let found: Promise<string> | undefined

/** The result is cached, because switching organizations reloads the page. */
export function organizationId(): Promise<string> {
  found ??= find().catch((error: unknown) => {
    found = undefined
    throw error
  })
  return found
}

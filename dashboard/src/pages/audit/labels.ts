// Display labels for the identifiers in audit entries.

import { capitalized } from '../../format'

const KINDS: Record<string, string> = {
  docker_registry: 'registry',
  organization_invitation: 'invitation',
  organization_role: 'role',
  organization_user: 'member',
  runner: 'node',
}

function plain(name: string): string {
  return name.replaceAll('_', ' ').replace(/\b(api|pty|ssh|sso|ttl|url)\b/g, (short) => short.toUpperCase())
}

export function kindLabel(targetType: string): string {
  return KINDS[targetType] ?? plain(targetType)
}

/** The prefix of toolbox actions. */
const TOOLBOX_PREFIX = 'toolbox_'

export function actionLabel(action: string): string {
  return action.startsWith(TOOLBOX_PREFIX) ? `${plain(action.slice(TOOLBOX_PREFIX.length))} (toolbox)` : plain(action)
}

/** Descriptions for the actions that are not a verb which takes the resource as its object. */
const ACTIVITIES: Record<string, string> = {
  'runner tokens': 'Create join token',
  'runner update_draining': 'Drain node',
  'runner update_scheduling': 'Change scheduling of node',
  'runner scheduling': 'Change scheduling of node',
  'runner hold': 'Change upgrade hold',
  'runner rotate_signing_key': 'Rotate cluster key',
  'runner update_quota': 'Update default quota',
  'organization leave_organization': 'Leave organization',
  'sandbox toolbox_process_execute': 'Run command in sandbox',
}

/** Returns the phrase that precedes the resource's name, such as “Stop sandbox”. */
export function activityLabel(targetType: string, action: string): string {
  const preposition = action.startsWith(TOOLBOX_PREFIX) ? ' in' : action.includes('_') ? ' of' : ''
  return ACTIVITIES[`${targetType} ${action}`] ?? capitalized(`${plain(action.replace(TOOLBOX_PREFIX, ''))}${preposition} ${kindLabel(targetType)}`)
}

const BROWSERS = { 'Edg/': 'Edge', 'Firefox/': 'Firefox', 'Chrome/': 'Chrome', 'Safari/': 'Safari' }

/** Returns a client's name. Browsers list several products in their user agent, while other clients start with their own. */
export function clientLabel(userAgent: string): string {
  const browser = Object.entries(BROWSERS).find(([mark]) => userAgent.includes(mark))
  return browser?.[1] ?? userAgent.split(' ', 1)[0] ?? userAgent
}

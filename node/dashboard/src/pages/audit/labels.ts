// Display labels for the identifiers in audit entries.

import { capitalize } from '../../format'

const TARGET_TYPE_LABELS: Record<string, string> = {
  docker_registry: 'registry',
  organization_invitation: 'invitation',
  organization_role: 'role',
  organization_user: 'member',
  runner: 'node',
}

function humanize(name: string): string {
  return name.replaceAll('_', ' ').replace(/\b(api|pty|ssh|sso|ttl|url)\b/g, (acronym) => acronym.toUpperCase())
}

export function targetTypeLabel(targetType: string): string {
  return TARGET_TYPE_LABELS[targetType] ?? humanize(targetType)
}

/** The prefix of toolbox actions. */
const TOOLBOX_PREFIX = 'toolbox_'

export function actionLabel(action: string): string {
  return action.startsWith(TOOLBOX_PREFIX) ? `${humanize(action.slice(TOOLBOX_PREFIX.length))} (toolbox)` : humanize(action)
}

/** Labels for actions that read badly as “<action> <resource>”, keyed by target type and action. */
const ACTIVITY_LABELS: Record<string, string> = {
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
  return ACTIVITY_LABELS[`${targetType} ${action}`] ?? capitalize(`${humanize(action.replace(TOOLBOX_PREFIX, ''))}${preposition} ${targetTypeLabel(targetType)}`)
}

const BROWSERS = { 'Edg/': 'Edge', 'Firefox/': 'Firefox', 'Chrome/': 'Chrome', 'Safari/': 'Safari' }

/** Returns a client's name. Browsers list several products in their user agent, while other clients start with their own. */
export function clientLabel(userAgent: string): string {
  const browser = Object.entries(BROWSERS).find(([productToken]) => userAgent.includes(productToken))
  return browser?.[1] ?? userAgent.split(' ', 1)[0] ?? userAgent
}

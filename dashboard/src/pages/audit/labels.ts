// Display labels for the identifiers in audit entries.

const KINDS: Record<string, string> = {
  docker_registry: 'registry',
  organization_invitation: 'invitation',
  organization_role: 'role',
  organization_user: 'member',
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

const BROWSERS = { 'Edg/': 'Edge', 'Firefox/': 'Firefox', 'Chrome/': 'Chrome', 'Safari/': 'Safari' }

/** Returns a client's name. Browsers list several products in their user agent, while other clients start with their own. */
export function clientLabel(userAgent: string): string {
  const browser = Object.entries(BROWSERS).find(([mark]) => userAgent.includes(mark))
  return browser?.[1] ?? userAgent.split(' ', 1)[0] ?? userAgent
}

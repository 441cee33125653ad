// The pages in the navigation.

import { Box, Container, Gauge, Globe, HardDrive, KeyRound, Layers, LayoutDashboard, Lock, type LucideIcon, Network, Rocket, ScrollText, Users, Webhook } from 'lucide-react'
import type { ComponentType } from 'react'

import { AuditLog } from '../pages/audit/AuditLog'
import { ClusterPage } from '../pages/cluster/ClusterPage'
import { Keys } from '../pages/Keys'
import { Limits } from '../pages/Limits'
import { Members } from '../pages/members/Members'
import { Overview } from '../pages/overview/Overview'
import { Registries } from '../pages/Registries'
import { RuleSets } from '../pages/RuleSets'
import { Sandboxes } from '../pages/sandboxes/Sandboxes'
import { Secrets } from '../pages/Secrets'
import { Snapshots } from '../pages/Snapshots'
import { Start } from '../pages/start/Start'
import { Volumes } from '../pages/Volumes'
import { Webhooks } from '../pages/webhooks/Webhooks'

interface Page {
  path: string
  name: string
  Icon: LucideIcon
  Component: ComponentType
}

export const NAV_GROUPS: { title?: string; pages: Page[] }[] = [
  {
    pages: [
      { path: '/', name: 'Overview', Icon: LayoutDashboard, Component: Overview },
      { path: '/start', name: 'Get started', Icon: Rocket, Component: Start },
    ],
  },
  {
    title: 'Resources',
    pages: [
      { path: '/sandboxes', name: 'Sandboxes', Icon: Box, Component: Sandboxes },
      { path: '/snapshots', name: 'Snapshots', Icon: Layers, Component: Snapshots },
      { path: '/volumes', name: 'Volumes', Icon: HardDrive, Component: Volumes },
      { path: '/secrets', name: 'Secrets', Icon: Lock, Component: Secrets },
      { path: '/rule-sets', name: 'Rule sets', Icon: Globe, Component: RuleSets },
      { path: '/registries', name: 'Registries', Icon: Container, Component: Registries },
    ],
  },
  {
    title: 'Organization',
    pages: [
      { path: '/keys', name: 'API keys', Icon: KeyRound, Component: Keys },
      { path: '/members', name: 'Members', Icon: Users, Component: Members },
      { path: '/webhooks', name: 'Webhooks', Icon: Webhook, Component: Webhooks },
      { path: '/audit', name: 'Audit log', Icon: ScrollText, Component: AuditLog },
      { path: '/limits', name: 'Limits', Icon: Gauge, Component: Limits },
    ],
  },
  { title: 'Infrastructure', pages: [{ path: '/cluster', name: 'Cluster', Icon: Network, Component: ClusterPage }] },
]

export const PAGES = NAV_GROUPS.flatMap(({ pages }) => pages)

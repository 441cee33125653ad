import { ActionIcon, AppShell, Burger, Button, Group, NavLink, Text, Title, useComputedColorScheme, useMantineColorScheme } from '@mantine/core'
import { useDisclosure, useDocumentTitle } from '@mantine/hooks'
import { type ReactNode, useRef, useState } from 'react'
import { Navigate, NavLink as PageLink, Route, Routes, useLocation, useParams } from 'react-router'

import { useEvents } from './api/events'
import { AuditLog } from './pages/audit/AuditLog'
import { Invited } from './pages/Invited'
import { Keys } from './pages/Keys'
import { Limits } from './pages/Limits'
import { LogIn } from './pages/LogIn'
import { Members } from './pages/members/Members'
import { Mesh } from './pages/mesh/Mesh'
import { Preview } from './pages/Preview'
import { Registries } from './pages/Registries'
import { SandboxPage } from './pages/sandbox/SandboxPage'
import { Sandboxes } from './pages/sandboxes/Sandboxes'
import { Secrets } from './pages/Secrets'
import { Snapshots } from './pages/Snapshots'
import { Start } from './pages/Start'
import { Volumes } from './pages/Volumes'
import { Webhooks } from './pages/webhooks/Webhooks'
import { Switcher } from './components/Switcher'
import { PendingInvitations } from './components/PendingInvitations'
import { apiKey, invitation, isLoggedIn, logOut, offeredKey } from './session'

const PAGES: { path: string; name: string; page: ReactNode }[] = [
  { path: '/start', name: 'Get started', page: <Start /> },
  { path: '/sandboxes', name: 'Sandboxes', page: <Sandboxes /> },
  { path: '/snapshots', name: 'Snapshots', page: <Snapshots /> },
  { path: '/volumes', name: 'Volumes', page: <Volumes /> },
  { path: '/secrets', name: 'Secrets', page: <Secrets /> },
  { path: '/registries', name: 'Registries', page: <Registries /> },
  { path: '/keys', name: 'API keys', page: <Keys /> },
  { path: '/members', name: 'Members', page: <Members /> },
  { path: '/webhooks', name: 'Webhooks', page: <Webhooks /> },
  { path: '/audit', name: 'Audit log', page: <AuditLog /> },
  { path: '/limits', name: 'Limits', page: <Limits /> },
  { path: '/mesh', name: 'Cluster', page: <Mesh /> },
]

/** `failure` is the error of a failed SSO login. */
export function App({ failure }: { failure?: unknown }): ReactNode {
  const isInUse = offeredKey === '' || offeredKey === apiKey()
  if (invitation) return <Invited token={invitation} failure={failure} />
  return isLoggedIn() && isInUse ? <Shell /> : <LogIn failure={failure} />
}

function Shell(): ReactNode {
  useEvents()
  const { pathname } = useLocation()
  const [menu, { toggle, close }] = useDisclosure(false)
  const main = useRef<HTMLElement>(null)
  useDocumentTitle([PAGES.find(({ path }) => pathname.startsWith(path))?.name, 'Atoll'].filter(Boolean).join(' · '))
  return (
    <AppShell header={{ height: 52 }} navbar={{ width: 190, breakpoint: 'sm', collapsed: { mobile: !menu } }} padding="md">
      <AppShell.Header>
        <Group h="100%" px="md" justify="space-between" wrap="nowrap">
          <Group gap="xs" wrap="nowrap">
            <Burger opened={menu} onClick={toggle} hiddenFrom="sm" size="sm" aria-label="Menu" />
            <img src="/dashboard/icon.svg" alt="" width={24} height={24} />
            <Title order={1} size="h4">
              Atoll
            </Title>
            <Skip onClick={() => main.current?.focus()} />
          </Group>
          <Group gap="xs" wrap="nowrap">
            <Switcher />
            <ColourScheme />
            <Button variant="subtle" size="compact-sm" miw="max-content" onClick={logOut}>
              Log out
            </Button>
          </Group>
        </Group>
      </AppShell.Header>
      {/* A collapsed navbar is only moved off screen, so hide it to remove it from the tab order. */}
      <AppShell.Navbar p="xs" aria-label="Pages" display={{ base: menu ? 'flex' : 'none', sm: 'flex' }}>
        {PAGES.map(({ path, name }) => (
          <NavLink key={path} component={PageLink} to={path} label={name} onClick={close} />
        ))}
        <NavLink href="/docs/" target="_blank" label="Manual" />
      </AppShell.Navbar>
      <AppShell.Main ref={main} tabIndex={-1} style={{ outline: 'none' }}>
        <PendingInvitations />
        <Routes>
          {PAGES.map(({ path, page }) => (
            <Route key={path} path={path} element={page} />
          ))}
          <Route path="/sandboxes/:id/:view?" element={<OneSandbox />} />
          <Route path="/preview/:id/:port" element={<Preview />} />
          <Route path="/" element={<Navigate to="/sandboxes" replace />} />
          <Route path="*" element={<Text>Page not found.</Text>} />
        </Routes>
      </AppShell.Main>
    </AppShell>
  )
}

/** A link that moves keyboard focus past the navigation. It is visible only while focused. */
function Skip({ onClick }: { onClick: () => void }): ReactNode {
  const [isSeen, setSeen] = useState(false)
  return (
    <Button size="compact-sm" pos="absolute" top={isSeen ? 12 : -100} onFocus={() => setSeen(true)} onBlur={() => setSeen(false)} onClick={onClick}>
      Skip to content
    </Button>
  )
}

/** Resets all page state when the sandbox changes. */
function OneSandbox(): ReactNode {
  const { id = '' } = useParams()
  return <SandboxPage key={id} />
}

function ColourScheme(): ReactNode {
  const { setColorScheme } = useMantineColorScheme()
  const other = useComputedColorScheme('light') === 'light' ? 'dark' : 'light'
  return (
    <ActionIcon variant="subtle" aria-label={`Switch to ${other} mode`} onClick={() => setColorScheme(other)}>
      ◐
    </ActionIcon>
  )
}

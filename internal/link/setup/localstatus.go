package setup

// LocalStatus is like [Manager.Status], but sends no message. Each link lists one unnamed node, which is this one.
func (m *Manager) LocalStatus() (all []LinkStatus) {
	t, own := m.cfg.Cluster.Table(), nodeResult{Links: m.describeOwnLinks()}
	for _, name := range t.Linked() {
		e, _ := t.Get(name)
		for _, l := range e.Links() {
			s := describeLink(name, l)
			s.addNode("", selectNodeStatus(l, own, nil))
			all = append(all, s)
		}
	}
	return all
}

package doctor

// checkCopies reports a second cluster that runs on copies of this cluster's disks.
func (e *examination) checkCopies() {
	for _, n := range e.Nodes {
		if m := e.Repairs[n.Name].Machine; m != nil && m.OtherCluster != "" {
			e.addf(Fail, NodeDown, "give the copies a new cluster secret; or, if this cluster has moved, stop the nodes on its old disks, "+
				"and restart the missing members with new seeds",
				"%s has found a second cluster with the same node ids at %s, and does not contact it", n.Name, m.OtherCluster)
			return
		}
	}
}

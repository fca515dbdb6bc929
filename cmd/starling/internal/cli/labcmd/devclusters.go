package labcmd

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

const (
	linkedBucket = "carts"
	// A node that has just become ready may not have met all others yet, which starling link add requires.
	linkAttempts, linkRetryDelay = 10, 500 * time.Millisecond
)

// devLinker links the clusters of starling dev --clusters 2. It runs the same command that it suggests for other buckets.
type devLinker struct {
	program    string
	workspace  devcluster.Workspace
	east, west devcluster.Node // the first node of each cluster
	hasLoad    bool
}

func newDevLinker(program string, workspace devcluster.Workspace, nodes []devcluster.Node, hasLoad bool) *devLinker {
	first := make(map[string]devcluster.Node)
	for _, n := range slices.Backward(nodes) {
		first[n.Cluster] = n
	}
	return &devLinker{program: program, workspace: workspace, east: first[devcluster.East], west: first[devcluster.West], hasLoad: hasLoad}
}

func (l *devLinker) linkBuckets(ctx context.Context) error {
	secrets, err := base.ReadSecrets(l.workspace.SecretOf(devcluster.East), "")
	if err != nil {
		return err
	}
	if err := os.WriteFile(l.workspace.EastToken(), []byte(secrets.Admins().Token()+"\n"), 0o600); err != nil {
		return err
	}
	if err := l.linkOnce(ctx, linkedBucket); err != nil || !l.hasLoad {
		return err
	}
	return l.linkOnce(ctx, loadBucket, "--types")
}

// linkOnce links a bucket unless an earlier run has done so. A link that the user has removed therefore stays removed.
func (l *devLinker) linkOnce(ctx context.Context, bucket string, flags ...string) error {
	marker := l.workspace.LinkMarker(bucket)
	if _, err := os.Stat(marker); err == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, devcontrol.OpTimeout)
	defer cancel()
	for attempt := 1; ; attempt++ {
		output, err := runProgram(ctx, l.program, append(l.buildArgs(bucket), flags...))
		if err == nil {
			return os.WriteFile(marker, nil, 0o600)
		}
		if attempt == linkAttempts || deadline.Sleep(ctx, linkRetryDelay) != nil {
			return fmt.Errorf("cannot link the bucket %s (%w):\n%s", bucket, err, strings.TrimSpace(string(output)))
		}
	}
}

func (l *devLinker) buildArgs(bucket string) []string {
	return []string{
		"link", "add", bucket, "--name", devcluster.West, "--endpoint", l.west.Listen, "--secret-file", l.workspace.SecretOf(devcluster.West),
		"--peer-name", devcluster.East, "--from", "http://" + l.east.Listen, "--peer-token-file", l.workspace.EastToken(),
	}
}

func (p *devPrinter) printLinkInstructions() {
	east, west := p.linker.east, p.linker.west
	end := " and deletes their data, which --dir would keep"
	if p.keepsData {
		end = "; the same command starts them again with their data"
	}
	base.Printf(p.out, "ready: Ctrl-C stops both clusters%s\n", end)
	base.Printf(p.out, "in another terminal, try the link of %s between east (from %s) and west (from %s):\n",
		linkedBucket, east.Name, west.Name)
	for _, command := range []string{
		"put " + linkedBucket + "/ann milk --endpoint " + east.Listen,
		"get " + linkedBucket + "/ann --endpoint " + west.Listen,
		"dev partition" + p.portFlag(),
		"link status --endpoint " + east.Listen,
		"dev heal" + p.portFlag(),
	} {
		base.Printf(p.out, "  %s %s\n", p.command, command)
	}
	base.Printf(p.out, "to link another bucket (add --types for counters and collections):\n  %s %s\n",
		p.command, joinForShell(p.linker.buildArgs("notes")))
	base.Printf(p.out, "for --secret-file: the cluster secrets are in %s (east) and %s (west)\n",
		p.quoteSecretPath(devcluster.East), p.quoteSecretPath(devcluster.West))
	base.Printf(p.out, "in a browser: the consoles are at http://%s/ (east) and http://%s/ (west)\n", east.Admin, west.Admin)
}

func joinForShell(args []string) string {
	words := make([]string, len(args))
	for i, word := range args {
		words[i] = base.ShellQuote(word)
	}
	return strings.Join(words, " ")
}

// expandClusters replaces the name of a running cluster with those of its nodes.
func (dev *DevCmd) expandClusters(ctx context.Context, names []string) []string {
	var all []string
	for _, name := range names {
		nodes := dev.fetchNames(ctx, name)
		if len(nodes) == 0 {
			nodes = []string{name}
		}
		all = append(all, nodes...)
	}
	return splitNames(all...)
}

// fetchNames returns the names of a cluster's nodes, or nil if no such cluster is running.
func (dev *DevCmd) fetchNames(ctx context.Context, cluster string) []string {
	list, _ := dev.sendControl(ctx, devcontrol.OpStatus, "")
	return listNames(list, cluster)
}

func listNames(list []devcontrol.Status, cluster string) (names []string) {
	for _, s := range list {
		if s.Cluster == cluster {
			names = append(names, s.Name)
		}
	}
	return names
}

// selectCluster returns the nodes that share a cluster with the first node that matches.
func selectCluster(list []devcontrol.Status, matches func(devcontrol.Status) bool) []devcontrol.Status {
	i := slices.IndexFunc(list, matches)
	return slices.DeleteFunc(slices.Clone(list), func(s devcontrol.Status) bool { return i < 0 || s.Cluster != list[i].Cluster })
}

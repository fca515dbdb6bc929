package datacmd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

// VerifyCmd implements starling verify.
type VerifyCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Dir      base.RawText  `arg:"" help:"The directory."`
	Bucket   string        `help:"Bucket to read. Default: the directory's name."`
	Parallel int           `default:"32" help:"Number of files to process concurrently."`
	N        int           `placeholder:"N" help:"Replication factor that the files were stored with."`
	R        string        `default:"2" help:"Read quorum: a number, one, quorum, all, each_quorum or local_quorum."`
	Timeout  time.Duration `placeholder:"TIME" help:"Time limit for each attempt."`
}

// Help returns the long description that --help prints for the command.
func (*VerifyCmd) Help() string {
	return `Reads every file of DIR back through each live node and compares it byte by byte. The command
fails if any file differs, is missing, has siblings or cannot be read.

Examples:
  starling verify ./site
  starling verify "$(go env GOROOT)/src" --bucket go --r all`
}

// verifyResult is the JSON output for the files read through one node.
type verifyResult struct {
	Node      string         `json:"node"`
	Alive     bool           `json:"alive"`
	Files     int            `json:"files"`
	Equal     int            `json:"equal"`
	Different int            `json:"different"`
	Missing   int            `json:"missing"`
	Siblings  int            `json:"siblings"`
	Errors    int            `json:"errors"`
	Seconds   float64        `json:"seconds"`
	Failures  []base.Failure `json:"failures,omitempty"`
}

// Run checks that the bucket matches the directory, by reading all files through each member in turn.
func (c *VerifyCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Parallel < 1 {
		return base.Usagef("--parallel %d: use 1 or more", c.Parallel)
	}
	t, err := scanDirectory(ctx, string(c.Dir), c.Bucket)
	if err != nil {
		return err
	}
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	nodes := slices.DeleteFunc(cluster.Nodes, func(n schema.Node) bool { return !n.Member || (n.Alive && n.ClientAddr == "") })
	slices.SortFunc(nodes, func(a, b schema.Node) int { return base.CompareNames(a.Name, b.Name) })
	results := make([]verifyResult, len(nodes))
	for i, n := range nodes {
		// Gossip takes seconds to notice that a node is down, so check the node directly.
		alive := n.Alive && base.GetJSON(ctx, base.URLFor(ctx, n.ClientAddr)+"/v1/cluster", new(schema.Cluster)) == nil
		results[i] = verifyResult{Node: n.Name, Alive: alive}
		if !alive {
			continue
		}
		if results[i], err = c.verifyThrough(ctx, env, t, n); err != nil {
			return err
		}
	}
	if err := c.Print(env.Stdout, results, func(p *base.Page) { printVerifyResults(p, t, results) }); err != nil {
		return err
	}
	return cmp.Or(verifyExitError(ctx, results), t.checkComplete())
}

// verifyThrough reads all files through node n and compares them with the directory.
func (c *VerifyCmd) verifyThrough(ctx context.Context, env *base.Env, t *fileTree, n schema.Node) (verifyResult, error) {
	caller, endpoint := base.CallerFrom(ctx), base.URLFor(ctx, n.ClientAddr)
	cl, err := client.New([]string{endpoint}, client.Config{
		Attempts: c.Attempts, Discovery: client.DiscoveryOff, Roots: caller.RootCAs,
		Token: caller.Token, AllowTokenOverHTTP: c.AllowTokenOverHTTP && caller.MaySendToken(endpoint),
	})
	if err != nil {
		return verifyResult{}, err
	}
	defer cl.Close()
	defer base.UpdateCredentials(ctx, cl)()
	read := client.Read{N: c.N, R: c.R, Timeout: c.Timeout}
	var mu sync.Mutex
	result, unresponsive := verifyResult{Node: n.Name, Alive: true}, 0
	ctx, abort := context.WithCancel(ctx)
	defer abort()
	progress, began := base.NewProgress(env, "read through "+n.Name, "files", len(t.files)), env.Now()
	t.forEachFile(ctx, c.Parallel, func(f regularFile) {
		want, err := t.readFile(f)
		var o client.Object
		if err == nil {
			o, err = cl.Get(ctx, t.keyFor(f), read)
		}
		mu.Lock()
		result.checkFile(t.keyFor(f).String(), want, o, err)
		if err != nil && client.CodeOf(err) == "" {
			if unresponsive++; unresponsive == maxUnansweredFiles {
				abort()
			}
		}
		mu.Unlock()
		progress.AddOne(len(want))
	})
	progress.Close()
	result.Seconds = env.Now().Sub(began).Seconds()
	slices.SortFunc(result.Failures, func(a, b base.Failure) int { return cmp.Compare(a.Key, b.Key) })
	if left := len(t.files) - result.Files; left > 0 && unresponsive >= maxUnansweredFiles {
		result.Failures = append(result.Failures, base.Failure{Key: fmt.Sprintf("%d more files", left), Error: "the node stopped answering"})
	}
	return result, nil
}

// maxUnansweredFiles is how many files may get no response, after all retries, before verify gives up on a
// node.
const maxUnansweredFiles = 3

// checkFile compares the response for one file with its expected content, and counts the outcome.
func (v *verifyResult) checkFile(key string, want []byte, o client.Object, err error) {
	v.Files++
	var wrong string
	switch {
	case client.IsNotFound(err):
		v.Missing++
		wrong = "missing"
	case err != nil:
		v.Errors++
		wrong = errorWithoutKey(err)
	case len(o.Siblings) != 1:
		v.Siblings++
		wrong = fmt.Sprintf("%d values", len(o.Siblings))
	case !bytes.Equal(o.Siblings[0].Data, want):
		v.Different++
		wrong = "different"
	default:
		v.Equal++
		return
	}
	v.Failures = append(v.Failures, base.Failure{Key: key, Error: wrong})
}

func verifyExitError(ctx context.Context, results []verifyResult) error {
	if ctx.Err() != nil {
		return fmt.Errorf("interrupted: %w", ctx.Err())
	}
	alive := 0
	for _, v := range results {
		if v.Equal != v.Files {
			return errors.New("the cluster's data does not match the directory")
		}
		if v.Alive {
			alive++
		}
	}
	if alive == 0 {
		return base.WithExitCode(base.ExitNoResponse, errors.New("no node is alive"))
	}
	return nil
}

func printVerifyResults(p *base.Page, t *fileTree, results []verifyResult) {
	p.AddRow("NODE", "FILES", "EQUAL", "DIFFERENT", "MISSING", "SIBLINGS", "ERRORS", "SECONDS")
	for _, v := range results {
		if !v.Alive {
			p.AddRow(v.Node, "down", "-", "-", "-", "-", "-", "-")
			continue
		}
		p.AddRow(v.Node, v.Files, v.Equal, v.Different, v.Missing, v.Siblings, v.Errors, fmt.Sprintf("%.1f", v.Seconds))
	}
	p.Linef("%s files, %s, bucket %s", humanize.Comma(int64(len(t.files))), humanize.IBytes(uint64(t.bytes)), t.bucket)
	printUnreadable(p, t.unreadable)
	for _, v := range results {
		base.PrintFailures(p, v.failuresWithNode())
	}
}

// failuresWithNode returns the failures, each labeled with the node that it was read through.
func (v *verifyResult) failuresWithNode() []base.Failure {
	named := make([]base.Failure, len(v.Failures))
	for i, f := range v.Failures {
		named[i] = base.Failure{Key: f.Key + " through " + v.Node, Error: f.Error}
	}
	return named
}

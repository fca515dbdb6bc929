package admincmd

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/schema"
)

// changeFlags are shared by all commands that request a topology change.
type changeFlags struct {
	base.ClusterFlags
	base.OutputFlags

	DryRun   bool `help:"Show the plan without changing anything."`
	Wait     bool `help:"Wait until the change is complete."`
	Minority bool `help:"Proceed even if no majority of the members is reachable, or most replicas of a partition are given up."`
}

type confirmFlag struct {
	Yes bool `help:"Do not ask for confirmation."`
}

// confirmer returns the function that asks the user to confirm a plan, or nil if --yes was given.
func (c confirmFlag) confirmer() confirmFunc {
	if c.Yes {
		return nil
	}
	return func(w *base.Env, _ rebalance.Plan) bool { return base.Confirm(w, "Continue?") }
}

// confirmFunc asks the user whether to carry out the topology change whose plan has just been printed.
type confirmFunc func(*base.Env, rebalance.Plan) bool

// confirmByTypingNames confirms a removal by making the user type the names of the nodes.
func confirmByTypingNames(env *base.Env, p rebalance.Plan) bool {
	names := strings.Join(p.Nodes, " ")
	base.Printf(env.Stderr, "Type %s to continue: ", names)
	answer, _ := bufio.NewReader(env.Stdin).ReadString('\n') // a failed read counts as a no
	return strings.Join(strings.Fields(answer), " ") == names
}

// ChangeTimeout limits a request to plan or start a topology change. It is longer than the node's own time
// limit for that.
const ChangeTimeout = 35 * time.Second

var errNoTerminal = base.Usagef("there is no terminal to ask for confirmation: add --yes, or --dry-run to see the plan")

// submitChange asks the cluster to carry out a topology change. If confirm is not nil, the user must first
// confirm the plan.
func (c *changeFlags) submitChange(ctx context.Context, env *base.Env, o rebalance.ChangeRequest, confirm confirmFunc) error {
	// Pause, resume and cancel name no nodes. They fetch the plan first, because there may be no change to confirm.
	if confirm != nil && !c.DryRun && !env.IsTerminal && len(o.Nodes) > 0 {
		return errNoTerminal
	}
	o.Minority = c.Minority
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	at := base.FindAnyAdminEndpoint(ctx, cluster)
	if at.Err != nil {
		return at.Err
	}
	target := at.URL + "/change?" + changeQuery(o).Encode()
	if c.DryRun {
		plan, err := requestPlan(ctx, http.MethodGet, target)
		if err != nil {
			return err
		}
		return c.Print(env.Stdout, plan, func(p *base.Page) { printPlan(p, plan) })
	}
	if confirm != nil {
		basis, err := confirmPlan(ctx, env, target, confirm)
		if err != nil {
			return err
		}
		target += "&basis=" + basis
	}
	plan, err := requestPlan(ctx, http.MethodPost, target)
	if err != nil {
		return err
	}
	if err := c.printAccepted(env, plan, confirm != nil); err != nil || plan.Done || !c.Wait {
		return err
	}
	return awaitChange(ctx, env, remainingMemberURLs(ctx, cluster, plan), plan.Layout)
}

// confirmPlan fetches and prints the plan for a topology change, and fails unless the user confirms it. It
// returns a fingerprint of the plan's inputs, with which the node can detect that the cluster has changed in
// the meantime.
func confirmPlan(ctx context.Context, env *base.Env, target string, confirm confirmFunc) (basis string, err error) {
	plan, err := requestPlan(ctx, http.MethodGet, target)
	if err == nil && !env.IsTerminal {
		err = errNoTerminal
	}
	if err == nil {
		err = base.PrintPage(env.Stderr, func(p *base.Page) { printPlan(p, plan) })
	}
	if err == nil && !confirm(env, plan) {
		err = errors.New("cancelled: nothing was changed")
	}
	return plan.Basis, err
}

// printAccepted prints the plan of a topology change that the cluster has accepted. If the user has already
// seen the plan, it is repeated only in JSON output.
func (c *changeFlags) printAccepted(env *base.Env, plan rebalance.Plan, seen bool) error {
	return c.Print(env.Stdout, plan, func(p *base.Page) {
		if !seen {
			printPlan(p, plan)
		}
		if !plan.Done && !c.Wait {
			p.Linef("the change has started: follow its progress with starling cluster")
		}
	})
}

// requestPlan returns a node's plan for a topology change. GET only computes the plan, and POST also starts
// the change.
func requestPlan(ctx context.Context, method, target string) (plan rebalance.Plan, err error) {
	err = base.StripErrorCode(base.CallJSONWithin(ctx, ChangeTimeout, method, target, &plan))
	return plan, err
}

// changeQuery encodes a change request as the query parameters of /change.
func changeQuery(o rebalance.ChangeRequest) url.Values {
	q := url.Values{"order": {string(o.Kind)}}
	if len(o.Nodes) > 0 {
		q.Set("nodes", strings.Join(o.Nodes, ","))
	}
	if o.Weight != nil {
		q.Set("weight", strconv.FormatUint(uint64(*o.Weight), 10))
	}
	if o.Zone != nil {
		q.Set("zone", *o.Zone)
	}
	if o.Minority {
		q.Set("minority", "true")
	}
	return q
}

// printPlan prints the effects of a topology change.
func printPlan(p *base.Page, plan rebalance.Plan) {
	p.Linef("%s", plan.Title)
	if len(plan.Shares) > 0 {
		p.AddRow("NODE", "ZONE", "WEIGHT", "REPLICAS", "DATA", "FREE")
	}
	for _, s := range plan.Shares {
		free := "?"
		if s.Responding {
			free = humanize.Bytes(s.Free)
		}
		p.AddRow(s.Name, cmp.Or(s.Zone, "-"), s.Weight,
			formatTransition(strconv.Itoa(s.Replicas), strconv.Itoa(s.NextReplicas)),
			formatTransition(humanize.Bytes(s.Bytes), humanize.Bytes(s.NextBytes)), free)
	}
	if len(plan.Shares) > 0 {
		p.Linef("moves %s of %s replicas, %s, %s", humanize.Comma(int64(plan.Moved)), humanize.Comma(int64(plan.Replicas)),
			humanize.Bytes(plan.Bytes), formatEstimate(plan.Seconds))
	}
	for _, warning := range plan.Warnings {
		p.Linef("note: %s", warning)
	}
	if len(plan.Lost) > 0 {
		describeLoss(p, plan.Lost)
	}
}

// describeLoss prints which acknowledged writes can be lost when the given nodes are removed. With k nodes,
// that is any write that at most k replicas acknowledged.
func describeLoss(p *base.Page, lost []string) {
	names, k := english.WordSeries(lost, "and"), len(lost)
	if k == 1 {
		p.Linef("%s is treated as lost, and can never return with the same ID.", names)
		p.Linef("Writes that only %s stored are lost. That can be any write that one replica acknowledged: w=1, or n=1.", names)
		return
	}
	p.Linef("%s are treated as lost, and can never return with the same IDs.", names)
	p.Linef("Writes that only these nodes stored are lost. That can be any write that %d or fewer replicas acknowledged, "+
		"including quorum writes with n=%d or less.", k, 2*k-1)
}

func formatTransition(before, after string) string {
	if before == after {
		return before
	}
	return before + " -> " + after
}

// formatEstimate formats an estimated duration, rounded to minutes or hours.
func formatEstimate(seconds float64) string {
	switch minutes := int(seconds/60 + 0.5); {
	case minutes < 1:
		return "less than a minute"
	case minutes < 90:
		return "about " + english.Plural(minutes, "minute", "")
	default:
		return fmt.Sprintf("about %d hours", (minutes+30)/60)
	}
}

// ApplyChange submits a topology change without asking for confirmation, and waits until it is complete.
// If accepted is not nil, it is called as soon as the cluster has accepted the change.
func ApplyChange(ctx context.Context, env *base.Env, cluster schema.Cluster, o rebalance.ChangeRequest, accepted func() error) error {
	at := base.FindAnyAdminEndpoint(ctx, cluster)
	if at.Err != nil {
		return at.Err
	}
	plan, err := requestPlan(ctx, http.MethodPost, at.URL+"/change?"+changeQuery(o).Encode())
	if err == nil && accepted != nil {
		err = accepted()
	}
	if err != nil || plan.Done {
		return err
	}
	return awaitChange(ctx, env, remainingMemberURLs(ctx, cluster, plan), plan.Layout)
}

const (
	// changePoll is the interval between two progress checks of a topology change.
	changePoll = 250 * time.Millisecond
	// maxChangeSilence is how long awaitChange keeps polling while no node responds.
	maxChangeSilence = time.Minute
)

// remainingMemberURLs returns the client URLs of the members that remain after a topology change. The node
// that reported the cluster state comes first.
func remainingMemberURLs(ctx context.Context, c schema.Cluster, p rebalance.Plan) []string {
	var urls []string
	for _, n := range c.Nodes {
		leaves := p.Kind != rebalance.KindSet && p.Includes(n.Name)
		switch {
		case !n.Member || n.ClientAddr == "" || leaves:
		case n.Name == c.Node:
			urls = slices.Insert(urls, 0, base.URLFor(ctx, n.ClientAddr))
		default:
			urls = append(urls, base.URLFor(ctx, n.ClientAddr))
		}
	}
	return urls
}

// awaitChange waits until rebalancing to the given version of the ring layout is complete. It prints the
// nodes that the change is waiting for, and prints them again whenever they change.
func awaitChange(ctx context.Context, env *base.Env, urls []string, layout uint64) error {
	var reported string
	lastResponse := time.Now()
	for {
		cluster, err := fetchClusterFromAny(ctx, urls)
		switch {
		case err == nil:
			lastResponse = time.Now()
		case time.Since(lastResponse) > maxChangeSilence:
			return err
		}
		if err == nil && cluster.Layout != nil {
			s := summarizeCluster(cluster)
			switch {
			case s.Change == nil && cluster.Layout.Version == layout:
				base.Printf(env.Stderr, "layout %d is active: the change is complete\n", layout)
				return nil
			case s.Change == nil || s.Change.Layout != layout:
				return fmt.Errorf("the change to layout %d was cancelled or superseded: see starling cluster", layout)
			}
			if now := formatWaits(s); now != reported {
				reported = now
				_ = base.PrintPage(env.Stderr, func(p *base.Page) { printWaits(p, s) }) // progress output is best effort
			}
		}
		if deadline.Sleep(ctx, changePoll) != nil {
			return fmt.Errorf("stopped waiting, but the change to layout %d continues: see starling cluster", layout)
		}
	}
}

// fetchClusterFromAny returns the cluster state from the first of the nodes that responds.
func fetchClusterFromAny(ctx context.Context, urls []string) (c schema.Cluster, err error) {
	err = errors.New("no remaining member is known to report the progress: see starling cluster")
	for _, url := range urls {
		if err = base.GetJSON(ctx, url+"/v1/cluster", &c); err == nil {
			return c, nil
		}
	}
	return schema.Cluster{}, err
}

// formatWaits lists the nodes that a topology change waits for and the reasons, in a stable order.
func formatWaits(s ClusterSummary) string {
	all := make([]string, len(s.Change.Waits))
	for i, w := range s.Change.Waits {
		all[i] = fmt.Sprintf("%s %s %t", w.Node, w.Reason, s.running[w.Node])
	}
	slices.Sort(all)
	return strings.Join(all, ", ")
}

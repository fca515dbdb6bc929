package cli

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
)

// changeFlags are those of every order.
type changeFlags struct {
	ClusterFlags
	OutputFlags

	DryRun   bool `help:"Show the plan, and do nothing."`
	Wait     bool `help:"Return once the change is complete."`
	Minority bool `help:"Decide for all, though half of the members or fewer can be reached."`
}

type confirmFlag struct {
	Yes bool `help:"Do not ask."`
}

// confirmer returns how somebody agrees to a plan, nil if nobody is to be asked.
func (c confirmFlag) confirmer() confirmFunc {
	if c.Yes {
		return nil
	}
	return func(w *Env, _ rebalance.Plan) bool { return Confirm(w, "Go on?") }
}

// confirmFunc asks a person whether to carry out a plan that was shown.
type confirmFunc func(*Env, rebalance.Plan) bool

// confirmByTypingNames has the names of lost nodes typed.
func confirmByTypingNames(env *Env, p rebalance.Plan) bool {
	names := strings.Join(p.Nodes, " ")
	Printf(env.Stderr, "Type %s to go on: ", names)
	response, _ := bufio.NewReader(env.Stdin).ReadString('\n') // no answer is a no
	return strings.Join(strings.Fields(response), " ") == names
}

// ChangeTimeout is longer than a node takes for an order.
const ChangeTimeout = 35 * time.Second

// submitChange has a node of the cluster carry out an order, once somebody has agreed to what
// it does.
func (c *changeFlags) submitChange(ctx context.Context, env *Env, o rebalance.Order, confirm confirmFunc) error {
	if confirm != nil && !c.DryRun && !env.IsTerminal {
		return Usagef("there is no terminal to ask on: add --yes, or --dry-run to see what it would do")
	}
	o.Minority = c.Minority
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	at := FindAnyAdminEndpoint(ctx, cluster)
	if at.Err != nil {
		return at.Err
	}
	target := at.URL + "/change?" + changeQuery(o).Encode()
	if c.DryRun {
		plan, err := requestPlan(ctx, http.MethodGet, target)
		if err != nil {
			return err
		}
		return c.Print(env.Stdout, plan, func(p *Page) { printPlan(p, plan) })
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

// confirmPlan shows the plan to a person, and returns its basis if that one agrees.
func confirmPlan(ctx context.Context, env *Env, target string, confirm confirmFunc) (basis string, err error) {
	plan, err := requestPlan(ctx, http.MethodGet, target)
	if err == nil {
		err = PrintPage(env.Stderr, func(p *Page) { printPlan(p, plan) })
	}
	if err == nil && !confirm(env, plan) {
		err = errors.New("nothing was changed")
	}
	return plan.Basis, err
}

// printAccepted says what is carried out; a person may have seen the plan before.
func (c *changeFlags) printAccepted(env *Env, plan rebalance.Plan, seen bool) error {
	return c.Print(env.Stdout, plan, func(p *Page) {
		if !seen {
			printPlan(p, plan)
		}
		if !plan.Done && !c.Wait {
			p.Linef("under way: starling cluster shows how far it is")
		}
	})
}

// requestPlan returns how a node plans an order, or carries it out.
func requestPlan(ctx context.Context, method, target string) (plan rebalance.Plan, err error) {
	err = StripErrorCode(CallJSONWithin(ctx, ChangeTimeout, method, target, &plan))
	return plan, err
}

// StripErrorCode is why an order was refused, without the code for programs.
func StripErrorCode(err error) error {
	if reported, ok := errors.AsType[*kv.Error](err); ok {
		return WithExitCode(ExitCode(err), errors.New(reported.Message))
	}
	return err
}

// changeQuery is the order as a node reads it.
func changeQuery(o rebalance.Order) url.Values {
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

// printPlan shows what comes of an order.
func printPlan(p *Page, plan rebalance.Plan) {
	p.Linef("%s", plan.Title)
	if len(plan.Shares) > 0 {
		p.AddRow("NODE", "ZONE", "WEIGHT", "REPLICAS", "DATA", "FREE")
	}
	for _, s := range plan.Shares {
		free := "?"
		if s.Answers {
			free = humanize.Bytes(s.Free)
		}
		p.AddRow(s.Name, cmp.Or(s.Zone, "-"), s.Weight,
			formatTransition(strconv.Itoa(s.Replicas), strconv.Itoa(s.NextReplicas)), formatTransition(humanize.Bytes(s.Bytes), humanize.Bytes(s.NextBytes)), free)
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

// describeLoss says which acknowledged writes can be lost with some nodes: those that no more
// replicas acknowledged than there are lost nodes.
func describeLoss(p *Page, lost []string) {
	names, k := english.WordSeries(lost, "and"), len(lost)
	if k == 1 {
		p.Linef("%s counts as lost, and can never return under its id.", names)
		p.Linef("Writes that only %s stored are lost. That can be any write that one replica acknowledged: w=1, or n=1.", names)
		return
	}
	p.Linef("%s count as lost, and can never return under their ids.", names)
	p.Linef("Writes that only these nodes stored are lost. That can be any write that %d or fewer replicas acknowledged, "+
		"including quorum writes with n=%d or less.", k, 2*k-1)
}

func formatTransition(before, after string) string {
	if before == after {
		return before
	}
	return before + " -> " + after
}

// formatEstimate says how long something takes that can only be guessed.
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

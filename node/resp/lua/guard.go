package lua

import (
	"errors"
	"fmt"
	"strconv"

	"github.com/yuin/gopher-lua/ast"
)

// The interpreter joins strings and grows tables without a bound: `s=s..s` takes 256 MiB
// after 76 instructions, and `t[6e7]=1` a GiB after one. So these operations, and tables, are
// replaced by calls of functions that count what they take. The script cannot reach them:
// they are local, and their names are none that a script can spell.
const (
	nameConcat = "(concat)" // of all its arguments
	nameSet    = "(set)"    // table, key, value
	nameTable  = "(table)"  // a table, how many named fields it has, then keys and values
	nameNumber = "(number)" // of a loop, which the interpreter takes from no text
)

var guardNames = []string{nameConcat, nameSet, nameTable, nameNumber}

// Bounds of what is compiled: the compiler calls itself for each level.
const (
	maxLevels = 200
	// maxFunctions bounds the memory of the compiler.
	maxFunctions = 1000
	// maxConstantSearch bounds the time of the compiler, which searches a function's list of constants at every use of one.
	// It is the number of comparisons for 15,000 different constants.
	maxConstantSearch = 15_000 * 15_000 / 2
	// pairsAtOnce is how many computed keys one call is given.
	pairsAtOnce = 32
)

var (
	errLevels    = errors.New("chunk has too many syntax levels")
	errFunctions = fmt.Errorf("a script has at most %d functions", maxFunctions)
	errConstants = errors.New("too many different constants to compile quickly (about 15,000 in one function): pass the data in ARGV")
)

// guard rewrites a script. A rewritten chunk is called with the functions of guardNames.
func guard(chunk []ast.Stmt) (out []ast.Stmt, err error) {
	defer func() {
		if r := recover(); r != nil {
			if r != errLevels && r != errFunctions && r != errConstants { //nolint:errorlint // they are thrown as they are
				panic(r)
			}
			err, _ = r.(error)
		}
	}()
	g := &guarding{constants: map[any]int{}}
	body := g.block(chunk)
	local := &ast.LocalAssignStmt{Names: guardNames, Exprs: []ast.Expr{&ast.Comma3Expr{}}}
	return append([]ast.Stmt{local}, body...), nil
}

type guarding struct {
	level     int
	functions int // around what is looked at
	all       int // functions so far

	constants   map[any]int // of the current function, each with its position in the compiler's list
	comparisons int         // that the compiler will make to find constants
}

// countConstant estimates what the compiler spends on finding the constant of an expression, if it may have one.
func (g *guarding) countConstant(e ast.Expr) {
	var constant any
	switch e := e.(type) {
	case *ast.NumberExpr:
		constant = e.Value
	case *ast.StringExpr:
		constant = e.Value
	case *ast.IdentExpr: // may be a global variable
		constant = e.Value
	case *ast.FuncCallExpr:
		constant = e.Method
	case *ast.ArithmeticOpExpr: // may be folded into a new number
		constant = e
	default:
		return
	}
	position, known := g.constants[constant]
	if !known {
		position = len(g.constants)
		g.constants[constant] = position
	}
	if g.comparisons += position; g.comparisons > maxConstantSearch {
		panic(errConstants)
	}
}

// enter counts a level until what it returns is called.
func (g *guarding) enter() func() {
	if g.level++; g.level > maxLevels {
		panic(errLevels)
	}
	return func() { g.level-- }
}

func (g *guarding) block(stmts []ast.Stmt) []ast.Stmt {
	defer g.enter()()
	for i, s := range stmts {
		stmts[i] = g.stmt(s)
	}
	return stmts
}

func (g *guarding) stmt(s ast.Stmt) ast.Stmt {
	switch s := s.(type) {
	case *ast.AssignStmt:
		return g.assign(s)
	case *ast.LocalAssignStmt:
		g.exprs(s.Exprs)
	case *ast.FuncCallStmt:
		s.Expr = g.expr(s.Expr)
	case *ast.DoBlockStmt:
		s.Stmts = g.block(s.Stmts)
	case *ast.WhileStmt:
		s.Condition, s.Stmts = g.expr(s.Condition), g.block(s.Stmts)
	case *ast.RepeatStmt:
		s.Condition, s.Stmts = g.expr(s.Condition), g.block(s.Stmts)
	case *ast.IfStmt:
		s.Condition, s.Then, s.Else = g.expr(s.Condition), g.block(s.Then), g.block(s.Else)
	case *ast.NumberForStmt:
		s.Init, s.Limit = g.number(s.Init), g.number(s.Limit)
		if s.Step != nil {
			s.Step = g.number(s.Step)
		}
		s.Stmts = g.block(s.Stmts)
	case *ast.GenericForStmt:
		g.exprs(s.Exprs)
		s.Stmts = g.block(s.Stmts)
	case *ast.FuncDefStmt:
		g.function(s.Func)
	case *ast.ReturnStmt:
		g.exprs(s.Exprs)
	}
	return s
}

func (g *guarding) number(e ast.Expr) ast.Expr {
	if _, is := e.(*ast.NumberExpr); is {
		return e
	}
	return call(nameNumber, e, single(g.expr(e)))
}

func (g *guarding) exprs(all []ast.Expr) {
	for i, e := range all {
		all[i] = g.expr(e)
	}
}

func (g *guarding) function(f *ast.FunctionExpr) {
	if g.all++; g.all > maxFunctions {
		panic(errFunctions)
	}
	g.functions++
	outer := g.constants
	g.constants = map[any]int{}
	f.Stmts = g.block(f.Stmts)
	g.constants = outer
	g.functions--
}

func (g *guarding) expr(e ast.Expr) ast.Expr {
	defer g.enter()()
	g.countConstant(e)
	switch e := e.(type) {
	case *ast.StringConcatOpExpr:
		return g.concat(e)
	case *ast.TableExpr:
		return g.table(e)
	case *ast.Comma3Expr:
		if g.functions == 0 { // a script has no arguments but KEYS and ARGV
			return at(&ast.NilExpr{}, e)
		}
	case *ast.AttrGetExpr:
		e.Object, e.Key = g.expr(e.Object), g.expr(e.Key)
	case *ast.FuncCallExpr:
		if e.Func != nil {
			e.Func = g.expr(e.Func)
		}
		if e.Receiver != nil {
			e.Receiver = g.expr(e.Receiver)
		}
		g.exprs(e.Args)
	case *ast.FunctionExpr:
		g.function(e)
	default:
		g.operands(e)
	}
	return e
}

func (g *guarding) operands(e ast.Expr) {
	switch e := e.(type) {
	case *ast.LogicalOpExpr:
		e.Lhs, e.Rhs = g.expr(e.Lhs), g.expr(e.Rhs)
	case *ast.RelationalOpExpr:
		e.Lhs, e.Rhs = g.expr(e.Lhs), g.expr(e.Rhs)
	case *ast.ArithmeticOpExpr:
		e.Lhs, e.Rhs = g.expr(e.Lhs), g.expr(e.Rhs)
	case *ast.UnaryMinusOpExpr:
		e.Expr = g.expr(e.Expr)
	case *ast.UnaryNotOpExpr:
		e.Expr = g.expr(e.Expr)
	case *ast.UnaryLenOpExpr:
		e.Expr = g.expr(e.Expr)
	}
}

// concat makes one call of a chain: a..b..c is a..(b..c).
func (g *guarding) concat(e *ast.StringConcatOpExpr) ast.Expr {
	var parts []ast.Expr
	var last ast.Expr = e
	for {
		c, more := last.(*ast.StringConcatOpExpr)
		if !more || len(parts) >= maxLevels {
			break
		}
		parts, last = append(parts, single(g.expr(c.Lhs))), c.Rhs
	}
	return call(nameConcat, e, append(parts, single(g.expr(last)))...)
}

// table counts what a table takes. Keys that are computed are set one by one.
func (g *guarding) table(e *ast.TableExpr) ast.Expr {
	var computed []ast.Expr
	var rest []*ast.Field
	named := 0
	for _, f := range e.Fields {
		f.Value = g.expr(f.Value)
		if _, name := f.Key.(*ast.StringExpr); f.Key == nil || name {
			if name {
				named++
				g.countConstant(f.Key)
			}
			rest = append(rest, f)
			continue
		}
		computed = append(computed, single(g.expr(f.Key)), single(f.Value))
	}
	e.Fields = rest
	out := call(nameTable, e, e, at(&ast.NumberExpr{Value: strconv.Itoa(named)}, e))
	for len(computed) > 0 {
		most := min(len(computed), 2*pairsAtOnce)
		args := append([]ast.Expr{out, at(&ast.NumberExpr{Value: "0"}, e)}, computed[:most]...)
		out, computed = call(nameTable, e, args...), computed[most:]
	}
	return out
}

// inTable reports whether a place is one that (set) is to fill.
func inTable(place ast.Expr) (at *ast.AttrGetExpr, ok bool) {
	at, ok = place.(*ast.AttrGetExpr)
	return at, ok
}

func (g *guarding) assign(s *ast.AssignStmt) ast.Stmt {
	guarded := false
	for i, place := range s.Lhs {
		s.Lhs[i] = g.expr(place)
		if _, is := inTable(place); is {
			guarded = true
		}
	}
	g.exprs(s.Rhs)
	switch {
	case !guarded:
		return s
	case len(s.Lhs) == 1:
		to, _ := inTable(s.Lhs[0])
		args := []ast.Expr{single(to.Object), single(to.Key)}
		for _, e := range s.Rhs {
			args = append(args, single(e))
		}
		return at(&ast.FuncCallStmt{Expr: call(nameSet, s, args...)}, s)
	}
	return several(s)
}

// several assigns to several places: all that is computed comes first.
func several(s *ast.AssignStmt) ast.Stmt {
	var names, values []string
	var exprs []ast.Expr
	var stores []ast.Stmt
	for i, place := range s.Lhs {
		n := strconv.Itoa(i)
		value := at(&ast.IdentExpr{Value: "(value " + n + ")"}, s)
		values = append(values, value.Value)
		to, is := inTable(place)
		if !is {
			stores = append(stores, at(&ast.AssignStmt{Lhs: []ast.Expr{place}, Rhs: []ast.Expr{value}}, s))
			continue
		}
		object, key := at(&ast.IdentExpr{Value: "(object " + n + ")"}, s), at(&ast.IdentExpr{Value: "(key " + n + ")"}, s)
		names = append(names, object.Value, key.Value)
		exprs = append(exprs, single(to.Object), single(to.Key))
		stores = append(stores, at(&ast.FuncCallStmt{Expr: call(nameSet, s, object, key, value)}, s))
	}
	first := at(&ast.LocalAssignStmt{Names: names, Exprs: exprs}, s)
	second := at(&ast.LocalAssignStmt{Names: values, Exprs: s.Rhs}, s)
	return at(&ast.DoBlockStmt{Stmts: append([]ast.Stmt{first, second}, stores...)}, s)
}

// single has an expression give one value.
func single(e ast.Expr) ast.Expr {
	switch e := e.(type) {
	case *ast.FuncCallExpr:
		e.AdjustRet = true
	case *ast.Comma3Expr:
		e.AdjustRet = true
	}
	return e
}

func call(name string, from ast.PositionHolder, args ...ast.Expr) *ast.FuncCallExpr {
	return at(&ast.FuncCallExpr{Func: at(&ast.IdentExpr{Value: name}, from), Args: args, AdjustRet: true}, from)
}

// at gives a new node the place of an old one, for messages.
func at[T ast.PositionHolder](node T, from ast.PositionHolder) T {
	node.SetLine(from.Line())
	node.SetLastLine(from.LastLine())
	return node
}

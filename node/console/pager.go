package console

import "strconv"

// rowsOnPage is how many rows a page shows of a list that may be long.
const rowsOnPage = 50

// pager leads to the other pages of a list. A link without an address is not shown.
type pager struct {
	Text           string
	Previous, Next cell
}

// pageOf returns the part of a list that the address asks for, and its pager: nil if the list fits on one
// page. parameter says how many rows to skip; each list of a page has its own.
func pageOf[Row any](v *visit, parameter string, all []Row) ([]Row, *pager) {
	if len(all) <= rowsOnPage {
		return all, nil
	}
	from, _ := strconv.Atoi(v.r.URL.Query().Get(parameter)) // else from the first
	if from = max(from, 0); from >= len(all) {              // the list has become shorter
		from = (len(all) - 1) / rowsOnPage * rowsOnPage
	}
	to := min(from+rowsOnPage, len(all))
	p := &pager{Text: number(from+1) + " to " + number(to) + " of " + number(len(all))}
	if from > 0 {
		p.Previous = cell{Text: "Previous", Link: v.link(parameter, strconv.Itoa(max(from-rowsOnPage, 0)))}
	}
	if to < len(all) {
		p.Next = cell{Text: "Next", Link: v.link(parameter, strconv.Itoa(to))}
	}
	return all[from:to], p
}

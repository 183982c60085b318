"""The pages by URL, and the handlers of their forms."""

from __future__ import annotations

import time
from typing import Any, Final
from urllib.parse import urlencode

from sheepdog.api import FrontEndContext, SheepdogError
from sheepdog_frontend_web.access import Access
from sheepdog_frontend_web.actions import ACTIONS, Action, Target, words
from sheepdog_frontend_web.http import Refused, Reply, Request, number, quoted, redirect
from sheepdog_frontend_web.listing import SORTS, Family
from sheepdog_frontend_web.render import Renderer
from sheepdog_frontend_web.watch import Rates, Watch
from sheepdog_frontend_web.works import Outcome, Work, Works

SNAPSHOTS_SHOWN: Final = 3  # of each volume, on the first page
SNAPSHOTS_PAGE: Final = 100


class Views:
    """The pages of one front end."""

    def __init__(
        self, context: FrontEndContext, renderer: Renderer, access: Access, watch: Watch, works: Works
    ) -> None:
        self._context = context
        self._renderer = renderer
        self._access = access
        self._watch = watch
        self._works = works

    # ---- reading

    async def show(self, request: Request) -> Reply:
        """The page at that address.

        :raises Refused: there is none.
        """
        name = request.path.removeprefix("/")
        if name in ("", "volume"):
            values = await (self._volume(request) if name else self._overview(request))
            live = f"/live?{urlencode(_raw(request.query))}"
            return self._page(request, f"{name or 'overview'}.html", **values, live=live)
        if name == "login":
            return self.log_in(request)
        if name == "work":
            return self._work(request)
        if name in ACTIONS:
            return await self._form(request, ACTIONS[name])
        raise Refused(404, "There is no such page.")

    async def parts(self, request: Request) -> dict[str, str]:
        """The parts of an open page that change, by their ids."""
        names: tuple[str, ...] = ("health", "load", "hosts", "volumes")
        if "name" in request.query:
            names = ("facts",)
            try:
                values = await self._volume(request)
            except Refused:
                return {}  # the volume was deleted, and the page keeps its content
        else:
            values = await self._overview(request)
        common = self._common(request)
        return {name: self._renderer.page(f"_{name}.html", **common, **values).decode() for name in names}

    async def _overview(self, request: Request) -> dict[str, Any]:  # Any: values of a template, also below
        query = request.query
        state, listing = await self._watch.cluster(), await self._watch.listing()
        sort = query["sort"] if query.get("sort") in SORTS else "name"
        page = listing.find(query.get("q", ""), sort, number(query.get("at", "")))
        rates = list(self._watch.rates)
        disks = [disk for member in state.members for disk in member.disks]
        return {
            "state": state,
            "listing": listing,
            "page": page,
            "attachments": self._context.overview.attachments,
            "query": query.get("q", ""),
            "sort": sort,
            "trouble": self._watch.trouble,
            "known": bool(listing.families) or (state.serving and self._watch.has_listed and not self._watch.trouble),
            "snapshots_shown": SNAPSHOTS_SHOWN,
            "rates": rates,
            "now": rates[-1] if rates else Rates(),
            "size_bytes": sum(disk.size_bytes for disk in disks),
            "free_bytes": sum(disk.free_bytes for disk in disks),
            "time": time.strftime("%H:%M:%S", time.localtime(state.time)),
        }

    async def _family(self, name: str) -> Family:
        family = (await self._watch.listing()).families.get(name)
        if family is None:
            self._watch.changed()  # it may be new
            family = (await self._watch.listing()).families.get(name)
        if family is None and (self._watch.trouble or not self._watch.has_listed):
            raise Refused(503, "This node cannot list the volumes at the moment.")
        if family is None:
            raise Refused(404, "There is no such volume.")
        return family

    async def _volume(self, request: Request) -> dict[str, Any]:
        family = await self._family(request.query.get("name", ""))
        listing = await self._watch.listing()
        users: list[str] = []
        unsure = ""
        if family.working is not None:
            try:
                users = list(await self._context.orders.users(family.name))
            except SheepdogError as error:
                unsure = str(error)
        return {
            "family": family,
            "clones": listing.clones,
            "space": listing.space,
            "users": users,
            "attached": self._context.overview.attachments(family.name),
            "unsure": unsure,
            "snapshots_page": SNAPSHOTS_PAGE,
            "at": max(1, number(request.query.get("at", ""))),
            "seen_at": self._context.services.clock.time(),
        }

    def log_in(self, request: Request, complaint: str = "", status: int = 200) -> Reply:
        """The page where a token is typed."""
        wanted = request.form.get("next") or request.query.get("next", "/")
        return self._page(request, "login.html", next=wanted, complaint=complaint, status=status)

    def _common(self, request: Request) -> dict[str, Any]:
        may_act = self._access.may_act(request)
        return {
            "may_act": may_act,
            "may_log_in": self._access.possible,
            "word": self._access.word(request) if may_act else "",
            "here": f"{request.path}?{urlencode(_raw(request.query))}" if request.query else request.path,
        }

    def _page(self, request: Request, template: str, status: int = 200, live: str = "", **values: Any) -> Reply:
        work = self._works.get(request.query.get("work", ""))
        notice = work.outcome if work is not None else None
        common = self._common(request)
        return Reply(self._renderer.page(template, **common, live=live, notice=notice, **values), status)

    # ---- acting

    async def _form(self, request: Request, action: Action) -> Reply:
        """The form of an action. After an error it has the previous input and the reason."""
        if not self._access.may_act(request):
            return redirect(f"/login?{urlencode({'next': self._common(request)['here']})}")
        work = self._works.get(request.query.get("work", ""))
        typed = work.outcome.again if work is not None and work.outcome is not None else {}
        values: dict[str, Any] = {"family": None, "snapshot": None, "users": (), "typed": typed}
        state = await self._watch.cluster()
        title = action.title
        if action.path == "cancel":
            wanted = request.query.get("job") or typed.get("job")
            values["job"] = next((job for job in state.jobs if job.id == wanted), None)
            if values["job"] is None:
                raise Refused(404, "This job has ended.")
        elif action.path != "create":
            family = values["family"] = await self._family(request.query.get("name", ""))
            chosen = request.query.get("snapshot", "")
            if chosen:
                snapshot = values["snapshot"] = family.snapshot(number(chosen))
                if snapshot is None:
                    raise Refused(404, "There is no such snapshot.")
            elif action.snapshot:
                raise Refused(404, "Choose a snapshot first.")
            elif family.working is None:
                raise Refused(404, "This volume was deleted; only its snapshots remain.")
            if action.grave:
                values["users"] = await self._users(family, values["snapshot"] if action.path == "delete" else None)
            title = words(title, family.name, snapshot=values["snapshot"] if action.snapshot is not False else None)
        return self._page(
            request, "form.html", **values, action=action, title=title, copies=state.copies,
            number=f"{self._context.services.random.getrandbits(128):032x}",
            tag=time.strftime("%Y-%m-%d_%H.%M.%S", time.localtime(self._context.services.clock.time())),
        )  # fmt: skip

    async def _users(self, family: Family, snapshot: Any) -> list[str]:
        try:
            return list(await self._context.orders.users(family.name, snapshot.snap_id if snapshot else None))
        except SheepdogError:
            return []  # the management command will report the error

    async def act(self, request: Request) -> Reply:
        """Performs the action of a submitted form, and redirects the browser to its result.

        :raises Refused: there is no such action.
        """
        action = ACTIONS.get(request.path.removeprefix("/"))
        once, form = request.form.get("number", ""), dict(request.form)
        if action is None or len(once) != 32:
            raise Refused(404, "There is no such form.")
        target = Target.of(form)
        again = {key: value for key, value in form.items() if key not in ("word", "number", "confirm", "force")}
        where = f"/{action.path}?name={quoted(target.name)}" if target.name else f"/{action.path}"
        if target.snapshot is not None:
            where += f"&snapshot={target.snapshot}"

        async def carry_out() -> Outcome:
            try:
                return await action.carry_out(self._context.orders, form)
            finally:
                self._watch.changed()

        new = form.get("name", "")
        failed = Outcome(words(action.failure, target.name, new), where, again=again)
        work = await self._works.order(once, request.client, words(action.doing, target.name, new), carry_out, failed)
        return self._where(work)

    def _where(self, work: Work) -> Reply:
        """Redirects to the result of the operation, or to its progress page while it runs."""
        if work.outcome is None:
            return redirect(f"/work?work={work.number}")
        where = work.outcome.where
        return redirect(f"{where}{'&' if '?' in where else '?'}work={work.number}")

    def _work(self, request: Request) -> Reply:
        work = self._works.get(request.query.get("work", ""))
        if work is None:
            raise Refused(404, "The result of this operation is no longer available.")
        if work.outcome is not None:
            return self._where(work)
        seconds = self._context.services.clock.monotonic() - work.began
        return self._page(request, "work.html", work=work, seconds=int(seconds))


def _raw(query: dict[str, str]) -> dict[str, bytes]:
    return {key: value.encode("utf-8", "surrogateescape") for key, value in query.items()}

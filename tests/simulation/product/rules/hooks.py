"""Lets a rule look at the calls of a method. A broken rule ends the run, whatever the product would catch."""

from functools import wraps

from ..system.kernel import kernel


def judged(rule, *arguments, **options):
    try:
        return rule(*arguments, **options)
    except Exception as error:
        kernel.fail(error)


def before(owner, name, rule):
    """Calls the rule with the method's arguments. Of a coroutine, it does so when that is made."""
    real = getattr(owner, name)

    @wraps(real)
    def method(*arguments, **options):
        judged(rule, *arguments, **options)
        return real(*arguments, **options)

    setattr(owner, name, method)


def after(owner, name, rule):
    """As ``before``, when the method has returned."""
    real = getattr(owner, name)

    @wraps(real)
    def method(*arguments, **options):
        result = real(*arguments, **options)
        judged(rule, *arguments, **options)
        return result

    setattr(owner, name, method)


def when_set(owner, name, rule):
    """Calls the rule whenever that attribute of an instance is set. Reading it costs no more than before."""

    class Attribute:
        def __set__(self, instance, value):
            vars(instance)[name] = value
            judged(rule, instance)

    setattr(owner, name, Attribute())
